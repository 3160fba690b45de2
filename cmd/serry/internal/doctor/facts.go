// Package doctor gathers the facts that package checks judges, and tests the paths to a peer with the transfer engine.
package doctor

import (
	"errors"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/localaddr"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/transport/rails"
)

// Host is what the doctor has found out about this host.
type Host struct {
	Facts   checks.Facts
	ports   []rdma.Port // the RDMA ports that serry would use
	devices string      // as given to Examine
}

// Examine gathers the facts. devices, if not empty, selects RDMA devices in place of the environment. badVariables are the
// errors in the environment that the caller has found.
func Examine(devices string, badVariables []error) *Host {
	h := &Host{devices: devices}
	f := &h.Facts
	for _, err := range badVariables {
		h.badVariable(err)
	}
	f.UnknownVariables = knob.Warnings()
	if segment, err := host.CreateSegment("serry-doctor", 1<<20); err != nil {
		f.SharedMemoryError = err.Error()
	} else {
		_ = segment.Close()
	}
	f.PtraceScope = readInt("/proc/sys/kernel/yama/ptrace_scope")
	f.CMA, _ = knob.CMA.Get()
	readLimits(f)
	free, what, _ := host.FreeMemory()
	f.FreeMemory, f.CgroupLimit = free, strings.Contains(what, "cgroup")
	f.Cores, f.CPUs = host.Cores(), len(host.Allowed())
	h.examineAddress()
	h.examineRDMA(devices)
	f.CUDA = examineCUDA()
	return h
}

// badVariable records each line of an error once.
func (h *Host) badVariable(err error) {
	if err == nil {
		return
	}
	for text := range strings.SplitSeq(err.Error(), "\n") {
		if !slices.Contains(h.Facts.BadVariables, text) {
			h.Facts.BadVariables = append(h.Facts.BadVariables, text)
		}
	}
}

func (h *Host) examineAddress() {
	if value, from := knob.SocketIfname.Text(knob.Getenv); from != "" {
		h.Facts.Address = "the address that " + from + "=" + value + " selects"
		return
	}
	address, err := localaddr.External()
	if err != nil {
		h.Facts.AddressError = err.Error()
		return
	}
	h.Facts.Address = address.String()
	if name, err := os.Hostname(); err == nil && localaddr.LoopbackAlias(name) {
		h.Facts.LoopbackHostname = name
	}
}

func (h *Host) examineRDMA(devices string) {
	r := &h.Facts.RDMA
	cfg, err := rails.Config(devices)
	h.badVariable(err)
	links, _ := knob.Links.Get()
	r.Forced = links == "rdma"
	if links == "tcp" {
		cfg.Off = "SERRY_LINKS is tcp"
	}
	survey := rdma.Discover(cfg)
	r.Off = cfg.Off != ""
	if survey.Absent != nil {
		r.Absent = survey.Absent.Error()
	}
	for _, err := range survey.Problems {
		if errors.Is(err, rdma.ErrMemlock) {
			r.MemlockError = err.Error()
		} else {
			r.Problems = append(r.Problems, err.Error())
		}
	}
	hardware := sysfs.Host()
	present := hardware.NICNames()
	var used []string
	for _, a := range survey.Adapters {
		p := a.Port()
		used = append(used, p.Device)
		h.ports, r.Ports = append(h.ports, p), append(r.Ports, describePort(p))
		if !slices.Contains(present, p.Device) {
			present = append(present, p.Device)
		}
	}
	_, _, err = sysfs.Override(present)
	h.badVariable(err)
	gpus := sysfs.GPUs()
	r.Devices, r.GPUs, r.PCIe, r.OldKernel = hardware.NICs, len(gpus), examinePCIe(hardware, gpus, used), kernelIsOld()
	r.PeerMemory = exists("/sys/module/nvidia_peermem") || exists("/sys/kernel/mm/memory_peers/nv_mem")
	driver, _ := os.ReadFile("/proc/driver/nvidia/version")
	r.DMABuf = strings.Contains(string(driver), "Open Kernel Module") && !r.OldKernel
}

func describePort(p rdma.Port) checks.Port {
	port := checks.Port{Name: checks.PortName(p.Device, p.Number), Fabric: p.Fabric.String(), Gbps: p.Gbps}
	if ip := p.IP.Addr().Unmap(); p.Fabric == rdma.RoCE && ip.IsValid() {
		port.Address, port.LinkLocal = ip.String(), ip.IsLinkLocalUnicast()
		port.Interface, port.Subnet = interfaceOf(ip)
	}
	return port
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// readInt returns the number in a file, or 0.
func readInt(path string) int {
	b, _ := os.ReadFile(path)
	n, _ := strconv.Atoi(strings.TrimSpace(string(b)))
	return n
}
