package rdma

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// Config selects ports and says how connections use them. The zero Config chooses everything automatically.
type Config struct {
	// Off, if not empty, is the reason why no port is to be used, such as "NCCL_IB_DISABLE is set".
	Off string
	// Devices has NCCL_IB_HCA's syntax: comma-separated name prefixes, each with an optional ":port". A leading ^ excludes them,
	// and a leading = (after the ^) asks for exact names. Empty selects all.
	Devices      string
	Port         int  // the only port to use on a device for which Devices gives no port; 0 means all
	GIDIndex     *int // if nil, a GID is chosen automatically
	MTU          int  // an upper bound in bytes; 0 is the port's active MTU
	TrafficClass int
	ServiceLevel int
	PKeyIndex    int
	Timeout      int  // a packet is sent again after 4.096 µs * 2^Timeout; 0 is 14, which is 67 ms
	MemoryBytes  int  // an upper bound on one registration; 0 is the device's limit
	StrictOrder  bool // do not ask for PCIe relaxed ordering
	// Provider, if not empty, names the libfabric provider to use instead of verbs. EFA devices get "efa" without it.
	Provider string
	// AddressRange, if it is valid, is the network whose GIDs are preferred, for ports with several VLANs.
	AddressRange netip.Prefix
}

// Survey is what Discover has found.
type Survey struct {
	// Adapters are the usable ports, sorted by device and number.
	Adapters []Adapter
	// Problems say why ports cannot be used, and name the device and the remedy. A port that is down counts only if Config.Devices
	// asks for it or no port is usable, since many hosts have ports without a cable.
	Problems []error
	// Absent says why there was nothing to examine: no device, no library, no cgo, or Config.Off.
	Absent error
}

// Discover finds the usable ports of this host. Without devices it costs one system call and loads no library.
func Discover(cfg Config) Survey {
	if cfg.Off != "" {
		return Survey{Absent: errors.New("RDMA is turned off: " + cfg.Off)}
	}
	f, err := parseFilter(cfg.Devices, cfg.Port)
	if err != nil {
		return Survey{Problems: []error{err}}
	}
	found, absent := probe(cfg, f)
	if len(found) == 0 && cfg.Provider != "" {
		return Survey{Problems: []error{absent}, Absent: absent}
	}
	var memlock error
	if len(found) > 0 && !strings.HasPrefix(cfg.Provider, "tcp") { // which pins nothing
		memlock = checkMemlock()
	}
	s := survey(f, found, memlock)
	if len(found) == 0 {
		s.Absent = absent
	}
	return s
}

// candidate is a port that exists. Either adapter or err is set, unless the filter rejects the port.
type candidate struct {
	device  string
	number  int // 0 if the device could not be opened
	adapter Adapter
	err     error
}

// ErrPortDown is wrapped by the problem of a port that has no link.
var ErrPortDown = errors.New("the port is down")

// probe lists the ports of this host, and says why if there are none.
func probe(cfg Config, f filter) (found []candidate, absent error) {
	if cfg.Provider != "" {
		return probeFabric(cfg, cfg.Provider)
	}
	verbs, efa := listDevices(sysfs.RDMADir())
	absent = errors.New("this host has no RDMA device (" + sysfs.RDMADir() + " lists none)")
	if len(verbs) > 0 {
		found, absent = probeVerbs(cfg, f, verbs)
	}
	if len(efa) > 0 {
		var more []candidate
		more, absent = probeFabric(cfg, "efa")
		found = append(found, more...)
	}
	return found, absent
}

// listDevices returns the names of the devices in a sysfs directory. EFA devices have no reliable connections, so verbs cannot use them.
func listDevices(dir string) (verbs, efa []string) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if driver, _ := os.Readlink(filepath.Join(dir, e.Name(), "device", "driver")); filepath.Base(driver) == "efa" {
			efa = append(efa, e.Name())
		} else {
			verbs = append(verbs, e.Name())
		}
	}
	return verbs, efa
}

// survey sorts the candidates that the filter selects into adapters and problems. memlock is the problem with locked memory, if any.
func survey(f filter, found []candidate, memlock error) (s Survey) {
	slices.SortFunc(found, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(len(a.device), len(b.device)), cmp.Compare(a.device, b.device), cmp.Compare(a.number, b.number))
	})
	s.Problems = f.unmatched(found)
	var down []error
	var usable []string
	for _, c := range found {
		switch {
		case !f.selects(c.device, c.number):
		case c.err == nil:
			s.Adapters, usable = append(s.Adapters, c.adapter), append(usable, c.device)
		case errors.Is(c.err, ErrPortDown) && !f.includes():
			down = append(down, c.err)
		default:
			s.Problems = append(s.Problems, c.err)
		}
	}
	switch {
	case len(s.Adapters) == 0:
		s.Problems = append(s.Problems, down...)
		if len(s.Problems) == 0 && len(found) > 0 {
			s.Problems = []error{fmt.Errorf("the RDMA settings exclude every port of this host (%s); check the device list and the port number", portNames(found))}
		}
	case memlock != nil:
		s.Adapters = nil
		s.Problems = append(s.Problems, fmt.Errorf("cannot use %s: %w", strings.Join(slices.Compact(usable), ", "), memlock))
	}
	return s
}

func portNames(found []candidate) string {
	names := make([]string, len(found))
	for i, c := range found {
		names[i] = c.device
		if c.number > 0 {
			names[i] = fmt.Sprintf("%s:%d", c.device, c.number)
		}
	}
	return cmp.Or(strings.Join(names, ", "), "none")
}
