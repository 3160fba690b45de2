package rails

import (
	"errors"
	"strings"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// maxInheritedTimeout caps NCCL_IB_TIMEOUT, so that a broken connection fails within 2 s. Clusters set that variable to minutes, because a
// failure ends an NCCL job. In serry a failure only moves the slices to another connection, and a long timeout delays that.
const maxInheritedTimeout = 16

// Config reads the RDMA settings from the environment. devices, if not empty, overrides the variables that select devices. It lists exact
// names, as Mooncake's device_name does, and may use NCCL_IB_HCA's ^ and ":port". "none" turns RDMA off. The error lists the invalid
// variables, for which the Config has the defaults.
func Config(devices string) (rdma.Config, error) {
	var errs []error
	cfg := rdma.Config{
		Port:         get(&errs, knob.RDMAPort),
		MTU:          get(&errs, knob.RDMAMTU),
		TrafficClass: max(get(&errs, knob.RDMATrafficClass), 0),
		ServiceLevel: max(get(&errs, knob.RDMAServiceLevel), 0),
		PKeyIndex:    get(&errs, knob.RDMAPKeyIndex),
		Timeout:      get(&errs, knob.RDMATimeout),
		MemoryBytes:  int(get(&errs, knob.RDMAMemoryBytes)),
		StrictOrder:  get(&errs, knob.RDMARelaxedOrdering) == 0,
		AddressRange: get(&errs, knob.RDMAAddressRange),
		Provider:     get(&errs, knob.RDMAProvider),
	}
	get(&errs, knob.RDMAConnections) // these three are only validated here, and read where they are used
	get(&errs, knob.RDMAGDRLevel)
	get(&errs, knob.RDMAGDRC2C)
	if _, err := sysfs.PCITree(); err != nil {
		errs = append(errs, err)
	}
	if _, from := knob.RDMATimeout.Text(knob.Getenv); from != knob.RDMATimeout.Name() {
		cfg.Timeout = min(cfg.Timeout, maxInheritedTimeout)
	}
	if index := get(&errs, knob.RDMAGIDIndex); index >= 0 {
		cfg.GIDIndex = &index
	}
	list, from := knob.RDMADevices.Text(knob.Getenv)
	exact := from == knob.MCFilters
	switch excluded := get(&errs, knob.MCFiltersExclude); {
	case strings.TrimSpace(devices) != "":
		list, from, exact = strings.TrimSpace(devices), "the device list", true
	case from == knob.RDMADevices.Name():
	case get(&errs, knob.NCCLIBDisable):
		return rdma.Config{Off: knob.NCCLIBDisable.Name() + " is set"}, nil
	case excluded != "" && from != knob.MCFilters:
		list, exact = "^"+excluded, true
	}
	switch strings.ToLower(list) {
	case "none", "off":
		return rdma.Config{Off: from + " is " + list}, nil
	case "", "all", "auto":
	default:
		cfg.Devices = list
		if exact {
			cfg.Devices = "=" + list
		}
	}
	return cfg, errors.Join(errs...)
}

func get[T any](errs *[]error, k *knob.Knob[T]) T {
	v, err := k.Get()
	if err != nil {
		*errs = append(*errs, err)
		v, _, _ = k.LookupIn(func(string) string { return "" })
	}
	return v
}

// maxConnections bounds Connections.
const maxConnections = 4

// Connections returns how many connections a busy pair of ports gets. A queue pair uses one member of a bond and one ECMP path,
// and has few reads outstanding. EFA spreads the packets of one endpoint over all paths.
func Connections(a, b rdma.Port) int {
	n := get(new([]error), knob.RDMAConnections)
	switch {
	case a.Fabric == rdma.EFA:
		return 1
	case n > 0:
		return min(n, maxConnections)
	case strings.Contains(a.Device, "bond"), strings.Contains(b.Device, "bond"), min(a.Gbps, b.Gbps) >= 400:
		return 2
	}
	return 1
}
