// Package checks holds the decisions of `serry doctor`: it turns facts about a host into findings and remedies. It does no I/O.
package checks

import (
	"math"
	"slices"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/hardware"
)

// Level says how much a finding matters.
type Level string

// The levels.
const (
	OK      Level = "ok"
	Note    Level = "note"    // worth knowing, and often intended
	Warning Level = "warning" // serry runs, but slower or only up to some size
	Failure Level = "failure" // serry does not run as configured
)

// Finding is the result of a check.
type Finding struct {
	Check  string `json:"check"`
	Level  Level  `json:"level"`
	Detail string `json:"detail"`
	Fix    string `json:"fix,omitempty"`
}

// Unlimited is the value of a limit that is not set.
const Unlimited = math.MaxUint64

// Facts are what the checks know about a host and this process. Errors are stored as strings, which are empty if there was no error.
type Facts struct {
	BadVariables, UnknownVariables []string

	SharedMemoryError string
	PtraceScope       int // kernel.yama.ptrace_scope, or 0 without Yama
	CMA               string

	OpenFiles, AddressSpace, FileSize, Memlock uint64 // resource limits; 0 if they are unknown

	FreeMemory  uint64
	CgroupLimit bool // FreeMemory is limited by a cgroup, not by the host
	Cores, CPUs int  // Cores is less than CPUs under a CPU quota

	Address, AddressError string // the address at which other hosts would reach this one, or why there is none
	LoopbackHostname      string // the host's name, if it resolves to loopback

	RDMA RDMA
	CUDA CUDA
}

// RDMA holds the facts about a host's RDMA devices.
type RDMA struct {
	Forced, Off  bool
	Absent       string // why no port was examined, or empty
	Problems     []string
	MemlockError string
	Devices      []hardware.NIC // all devices that sysfs lists
	Ports        []Port         // the ports that serry would use

	GPUs               int
	PeerMemory, DMABuf bool
	PCIe               PCIe
	OldKernel          bool // the kernel is older than Linux 5.12
}

// Port is an RDMA port that serry would use. The fields from Address on are set only for RoCE.
type Port struct {
	Name, Fabric string
	Gbps         float64

	Address, Subnet string
	LinkLocal       bool
	Interface       Interface
}

// Interface is the network interface of a RoCE port. Its Name is empty if it is not in this network namespace.
type Interface struct {
	Name                                        string
	MTU                                         int
	ARPIgnore, ARPAnnounce, ARPFilter, RPFilter int  // the effective sysctl values
	Gateway                                     bool // some route through a gateway uses this interface
	OwnTable                                    bool // a rule or a VRF routes by source address
}

// Run returns the findings of all checks.
func Run(f Facts) []Finding {
	return slices.Concat(variables(f), []Finding{sharedMemory(f), singleCopy(f)}, limits(f), address(f), rdma(f), cuda(f))
}

// Count returns the number of findings with a level.
func Count(findings []Finding, level Level) (n int) {
	for _, f := range findings {
		if f.Level == level {
			n++
		}
	}
	return n
}

func size(bytes uint64) string {
	if bytes == Unlimited {
		return "unlimited"
	}
	return bytesize.Text(bytes)
}
