package rails

import (
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// maxDevices is the number of bits in the result of Preference.For.
const maxDevices = 64

// Preference tells which RDMA devices are closest to a buffer. It is safe for concurrent use.
type Preference struct {
	all    uint64
	byNode map[int]uint64

	rank   func(gpus ...hardware.GPU) hardware.Matrix
	mask   func(names []string) uint64
	mu     sync.Mutex
	within func(gpu hardware.PCI) []string
	byGPU  map[*gpu.Device]gpuPorts
}

// gpuPorts are the results of For and Direct for a GPU.
type gpuPorts struct{ preferred, direct uint64 }

// NewPreference ranks the devices, such as "mlx5_0", for each NUMA node. devices has one entry for each port in use, so a name may repeat.
// It fails if the topology file (SERRY_TOPOLOGY) cannot be used.
func NewPreference(devices []string) (*Preference, error) {
	if len(devices) == 0 || len(devices) > maxDevices {
		return nil, fmt.Errorf("found %d RDMA ports, want 1 to %d; select some with SERRY_RDMA_DEVICES", len(devices), maxDevices)
	}
	h := sysfs.Host()
	present := h.NICNames()
	for _, name := range devices {
		if !slices.Contains(present, name) { // a libfabric provider need not be in sysfs
			present = append(present, name)
		}
	}
	override, _, err := sysfs.Override(present)
	if err != nil {
		return nil, err
	}
	p := &Preference{all: ^uint64(0) >> (maxDevices - len(devices)), byNode: map[int]uint64{}, byGPU: map[*gpu.Device]gpuPorts{}}
	p.rank = func(gpus ...hardware.GPU) hardware.Matrix {
		h.GPUs = gpus
		return hardware.MatrixOf(h.Rank(devices, override))
	}
	p.within = func(gpu hardware.PCI) []string { return h.Within(GDRLevel(h), gpu, devices) }
	p.mask = func(names []string) (mask uint64) {
		for i, name := range devices {
			if slices.Contains(names, name) {
				mask |= 1 << i
			}
		}
		return mask
	}
	matrix := p.rank()
	for _, node := range h.Nodes {
		p.byNode[node.ID] = p.mask(matrix[hardware.CPULocation(node.ID)][0])
	}
	return p, nil
}

// forGPU returns the cached masks of a GPU. It locates the GPU by its PCI address, so the order of CUDA's ordinals does not matter.
func (p *Preference) forGPU(d *gpu.Device) gpuPorts {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byGPU[d].preferred == 0 {
		position := sysfs.Position(strings.ToLower(d.PCI))
		matrix := p.rank(hardware.GPU{CUDA: d.Ordinal, PCI: position})
		p.byGPU[d] = gpuPorts{p.mask(matrix[hardware.CUDALocation(d.Ordinal)][0]), p.mask(p.within(position))}
	}
	return p.byGPU[d]
}

// Direct returns the mask of the devices that are near enough to a GPU to access its memory.
func (p *Preference) Direct(d *gpu.Device) uint64 { return p.forGPU(d).direct }

// For returns a mask in which bit i is set if devices[i] is preferred for b. It is never 0. If b is nil or its pages cannot be located, For
// uses the NUMA nodes on which the calling thread may run.
func (p *Preference) For(b []byte) uint64 {
	if d, _ := gpu.Locate(b); d != nil {
		return p.forGPU(d).preferred
	}
	if len(p.byNode) == 1 {
		for _, mask := range p.byNode {
			return mask
		}
	}
	nodes := sysfs.NodesOf(b)
	if len(nodes) == 0 {
		for _, cpu := range host.Allowed() {
			nodes = append(nodes, host.Topology().CPU(cpu).Node)
		}
	}
	return p.forNodes(nodes)
}

func (p *Preference) forNodes(nodes []int) (mask uint64) {
	for _, node := range nodes {
		mask |= p.byNode[node]
	}
	if mask == 0 {
		return p.all
	}
	return mask
}
