package doctor

import (
	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// examineCUDA gathers the facts about the driver and the GPUs. It creates no CUDA context, so it takes no GPU memory from running programs.
func examineCUDA() checks.CUDA {
	if err := gpu.Load(); err != nil {
		on, invalid := knob.CUDA.Get()
		return checks.CUDA{Error: err.Error(), Off: !on && invalid == nil, Named: knob.CUDADriver.Value() != gpu.DefaultDriver}
	}
	c := checks.CUDA{Version: gpu.Version(), Connections: knob.CUDAConnections.Value()}
	for _, d := range gpu.Devices() {
		g := checks.GPU{Name: d.Name, Capability: d.Capability, Shares: d.CanShare()}
		for _, peer := range gpu.Devices() {
			if peer != d && d.CanAccess(peer) {
				g.Peers++
			}
		}
		c.GPUs = append(c.GPUs, g)
	}
	return c
}
