package checks

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware"
)

// healthy returns a host with GPUs and two RoCE ports in separate subnets.
func healthy() Facts {
	f := Facts{CMA: "auto", OpenFiles: 65536, AddressSpace: Unlimited, FileSize: Unlimited, Memlock: Unlimited, FreeMemory: 64 << 30,
		Cores: 8, CPUs: 8, Address: "10.9.0.1", RDMA: RDMA{GPUs: 8, PeerMemory: true}}
	for i := range 2 {
		f.CUDA.GPUs = append(f.CUDA.GPUs, GPU{Name: "H100", Capability: 90, Shares: true, Peers: 1})
		name := fmt.Sprint("mlx5_", i)
		f.RDMA.Devices = append(f.RDMA.Devices, hardware.NIC{Name: name, Ports: []hardware.Port{{Number: 1, State: "ACTIVE"}}})
		f.RDMA.Ports = append(f.RDMA.Ports, Port{Name: PortName(name, 1), Fabric: "RoCE", Gbps: 400, Address: fmt.Sprintf("10.0.%d.1", i),
			Subnet: fmt.Sprintf("10.0.%d.0/24", i), Interface: Interface{Name: fmt.Sprint("eth0.", i), MTU: 9000, RPFilter: 1, Gateway: true}})
	}
	return f
}

// oneSubnet puts both ports in one subnet, with these settings.
func oneSubnet(i Interface) func(*Facts) {
	return func(f *Facts) {
		for n := range f.RDMA.Ports {
			p := &f.RDMA.Ports[n]
			i.Name, i.MTU, i.Gateway = p.Interface.Name, 9000, true
			p.Subnet, p.Interface = "10.0.0.0/16", i
		}
	}
}

func TestFindings(t *testing.T) {
	const noGID = "mlx5_2 port 1: no usable GID: the table is empty; give it an address"
	for name, c := range map[string]struct {
		change func(*Facts)
		want   string // a regular expression for the only finding that is not OK; empty if there is none
	}{
		"healthy":          {func(*Facts) {}, ""},
		"bad variable":     {func(f *Facts) { f.BadVariables = []string{"SERRY_DEPTH=x"} }, "failure variables: SERRY_DEPTH=x"},
		"unknown variable": {func(f *Facts) { f.UnknownVariables = []string{"SERRY_X"} }, "warning variables: SERRY_X"},
		"old driver":       {func(f *Facts) { f.CUDA = CUDA{Error: "too old; update it"} }, "warning cuda: too old -> update it"},
		"no GPU":           {func(f *Facts) { f.CUDA, f.RDMA.GPUs = CUDA{Error: "no driver"}, 0 }, ""},
		"cuda off":         {func(f *Facts) { f.CUDA = CUDA{Off: true} }, "note cuda: SERRY_CUDA is off"},
		"old GPU":          {func(f *Facts) { f.CUDA.GPUs[1].Capability = 75 }, "warning gpu kernels: GPU 1: .*8.0"},
		"one GPU queue":    {func(f *Facts) { f.CUDA.Connections = "1" }, `note gpu queues: CUDA_DEVICE_MAX_CONNECTIONS is "1".* -> set it to 8`},
		"no sharing":       {func(f *Facts) { f.CUDA.GPUs[0].Shares = false }, "warning gpu sharing: GPU 0: "},
		"no peer access":   {func(f *Facts) { f.CUDA.GPUs[0].Peers = 0 }, "note gpu peer access: GPU 0: .* -> see serry topo"},
		"no memfd":         {func(f *Facts) { f.SharedMemoryError = "EPERM" }, "failure shared memory: EPERM -> .*seccomp"},
		"yama":             {func(f *Facts) { f.PtraceScope = 1 }, "note ptrace scope: .* -> set SERRY_CMA=any"},
		"yama allowed":     {func(f *Facts) { f.PtraceScope, f.CMA = 1, "any" }, ""},
		"yama strict":      {func(f *Facts) { f.PtraceScope, f.CMA = 2, "any" }, "note ptrace scope: .* -> sysctl"},
		"descriptors":      {func(f *Facts) { f.OpenFiles = 1024 }, "warning descriptors: .*1024.* -> ulimit -n"},
		"cgroup":           {func(f *Facts) { f.FreeMemory, f.CgroupLimit = 200<<20, true }, "warning memory: 200 MiB .*cgroup.* -> raise"},
		"address space":    {func(f *Facts) { f.AddressSpace = 4 << 30 }, "warning address space: .*4 GiB.* -> ulimit -v"},
		"quota":            {func(f *Facts) { f.Cores = 2 }, "note CPU quota: .*2 of 8"},
		"no address":       {func(f *Facts) { f.AddressError = "none" }, "note address: none"},
		"no device":        {func(f *Facts) { f.RDMA, f.Memlock = RDMA{Absent: "none"}, 65536 }, "note rdma: none; .*TCP"},
		"no device forced": {func(f *Facts) { f.RDMA = RDMA{Absent: "none", Forced: true} }, "failure rdma: none -> .*SERRY_LINKS"},
		"turned off":       {func(f *Facts) { f.RDMA.Absent, f.RDMA.Off = "off", true }, "note rdma: off"},
		"no library":       {func(f *Facts) { f.RDMA.Absent, f.RDMA.Ports = "no library; install it", nil }, "warning rdma: no library -> install it"},
		"no GID":           {func(f *Facts) { f.RDMA.Problems = []string{noGID} }, "warning gid: mlx5_2 .* -> give it"},
		"no GID forced":    {func(f *Facts) { f.RDMA.Problems, f.RDMA.Forced = []string{noGID}, true }, "failure gid"},
		"link-local GID":   {func(f *Facts) { f.RDMA.Ports[1].LinkLocal = true }, "warning gid: mlx5_1 port 1 uses the link-local"},
		"memlock too low":  {func(f *Facts) { f.RDMA.MemlockError = "64 KiB; raise it" }, "warning memlock: 64 KiB -> ulimit -l"},
		"memlock finite":   {func(f *Facts) { f.Memlock = 1 << 30 }, "note memlock: .*1 GiB"},
		"spare port":       {func(f *Facts) { f.RDMA.Devices[1].Ports[0].State = "DOWN" }, "note port: mlx5_1 port 1 is DOWN"},
		"port down once": {func(f *Facts) {
			f.RDMA.Devices[1].Ports[0].State, f.RDMA.Problems = "DOWN", []string{"mlx5_1 port 1: the port is down; check its cable"}
		}, "warning port: mlx5_1 port 1: the port is down -> check its cable"},
		"no subnet manager": {func(f *Facts) {
			f.RDMA.Devices[1].Ports[0] = hardware.Port{Number: 1, State: "INIT", LinkLayer: "InfiniBand"}
		}, "warning port: .* -> start opensm"},
		"other namespace":   {func(f *Facts) { f.RDMA.Ports[0].Interface = Interface{} }, "warning routes: no interface .* -> .*--network host"},
		"no gateway":        {func(f *Facts) { f.RDMA.Ports[0].Interface.Gateway = false }, "note routes: eth0.0: .*10.0.0.0/24"},
		"one subnet":        {oneSubnet(Interface{RPFilter: 1}), "warning routes: eth0.0, eth0.1 share .*eth0/0.arp_ignore=1 .*eth0/1.arp_announce=2 .*rp_filter=2$"},
		"one subnet, ARP":   {oneSubnet(Interface{ARPIgnore: 1, ARPAnnounce: 2, RPFilter: 2}), ""},
		"one subnet, rules": {oneSubnet(Interface{ARPFilter: 1, RPFilter: 1, OwnTable: true}), ""},
		"filter, no rules":  {oneSubnet(Interface{ARPIgnore: 1, ARPAnnounce: 2, ARPFilter: 1}), "warning routes: .*arp_filter=0"},
		"MTUs differ":       {func(f *Facts) { f.RDMA.Ports[0].Interface.MTU = 1500 }, "warning mtu: .*eth0.0 has 1500, eth0.1 has 9000"},
		"small MTU":         {func(f *Facts) { f.RDMA.Ports[0].Interface.MTU, f.RDMA.Ports[1].Interface.MTU = 1500, 1500 }, "note mtu"},
		"no peer memory":    {func(f *Facts) { f.RDMA.PeerMemory = false }, "note peer memory: .* -> modprobe nvidia-peermem"},
		"far GPU":           {func(f *Facts) { f.RDMA.PCIe = PCIe{Level: "pxb", FarGPUs: []string{"3"}} }, "warning gpu distance: GPU 3: .*PXB.* -> .*GDR_LEVEL"},
		"ACS":               {func(f *Facts) { f.RDMA.PCIe.Redirecting = []string{"0000:02:00.0"} }, "warning acs: .*0000:02:00.0 -> .*setpci"},
		"ACS unknown":       {func(f *Facts) { f.RDMA.PCIe.ACSUnknown = true }, "note acs: .* -> .*root"},
		"IOMMU":             {func(f *Facts) { f.RDMA.PCIe.Translated = true }, "warning iommu: .* -> boot with iommu=pt"},
		"old kernel":        {func(f *Facts) { f.RDMA.OldKernel = true }, "note fork: .* -> .*spawn"},
		"dma-buf":           {func(f *Facts) { f.RDMA.PeerMemory, f.RDMA.DMABuf = false, true }, ""},
	} {
		f := healthy()
		c.change(&f)
		var got []string
		for _, x := range Run(f) {
			if x.Level != OK {
				got = append(got, fmt.Sprintf("%s %s: %s -> %s", x.Level, x.Check, x.Detail, x.Fix))
			}
		}
		require.Len(t, got, min(len(c.want), 1), name)
		require.Regexp(t, "^"+c.want, strings.Join(got, ""), name)
	}
}

func TestTorch(t *testing.T) {
	for want, c := range map[string]struct {
		Torch
		Level
	}{
		"there is no Python":        {Torch{}, Note},
		"does not have the package": {Torch{Python: "python3"}, Note},
		"torch is not installed":    {Torch{Python: "python3", Package: true, Error: "torch is not installed"}, Warning},
		"2.9.1 is not compiled yet": {Torch{Python: "python3", Package: true, Version: "2.9.1"}, Note},
		"loads the adapter a.so":    {Torch{Python: "python3", Package: true, Version: "2.9.1", Adapter: "a.so"}, OK},
	} {
		f := c.Finding()
		require.Contains(t, f.Detail, want)
		require.Equal(t, c.Level, f.Level, want)
	}
}
