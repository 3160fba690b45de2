// Package nvlink reads the GPUs of this host and their NVLinks from NVML, and decides which pairs copy from each other directly.
// It has run on go-nvml's mock only, never on a GPU.
//
// Programs normally use packages pg and ep instead.
package nvlink

import (
	"fmt"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/hardware"
)

var topology = sync.OnceValue(func() []hardware.GPU {
	gpus, _ := GPUs()
	return gpus
})

// PeerAccess returns nil if local should map the memory of the GPU whose UUID is remote. Otherwise it returns the reason why copies must be
// staged through host memory. The driver cannot be asked about a GPU that CUDA_VISIBLE_DEVICES hides, so the mapping may still fail.
func PeerAccess(local *gpu.Device, remote [16]byte) error {
	mode, _ := knob.CUDAPeerAccess.Get()
	switch {
	case mode == "off":
		return fmt.Errorf("%s is off", knob.CUDAPeerAccess.Name())
	case local.UUID == remote:
		return nil
	}
	if peer := gpu.ByUUID(remote); peer != nil && !local.CanAccess(peer) {
		return fmt.Errorf("the driver allows no peer access to %v", peer)
	}
	if mode == "on" {
		return nil
	}
	return direct(topology(), local.UUID, remote)
}

// direct returns an error if the topology is unsuitable for direct copies between GPUs a and b. It returns nil if either is unknown.
func direct(gpus []hardware.GPU, a, b [16]byte) error {
	i := slices.IndexFunc(gpus, func(g hardware.GPU) bool { return g.UUID == uuidText(a) })
	j := slices.IndexFunc(gpus, func(g hardware.GPU) bool { return g.UUID == uuidText(b) })
	if i < 0 || j < 0 || gpus[i].LinksTo(gpus[j]) > 0 || hardware.Between(gpus[i].PCI, gpus[j].PCI) != hardware.SYS {
		return nil
	}
	// Many processors forward PCIe peer traffic between sockets slowly, or not at all.
	return fmt.Errorf("the GPUs at %s and %s are on different NUMA nodes, and no NVLink joins them", gpus[i].PCI.Address, gpus[j].PCI.Address)
}

func uuidText(u [16]byte) string {
	return fmt.Sprintf("GPU-%x-%x-%x-%x-%x", u[:4], u[4:6], u[6:8], u[8:10], u[10:])
}
