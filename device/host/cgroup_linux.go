package host

import (
	"fmt"
	"runtime"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/hardware/cgroup"
)

// Cores is the number of cores that this process may use at once: its
// affinity, or the CPU quota of its cgroup (rounded up) where that is less.
// At least 1.
func Cores() int { return cgroup.Host.Cores(affinity()) }

func affinity() int {
	var set unix.CPUSet
	if err := unix.SchedGetaffinity(0, &set); err != nil {
		return runtime.NumCPU() // more CPUs than a CPUSet has bits
	}
	return max(set.Count(), 1)
}

// FreeMemory returns how many more bytes this process can get, and what sets that limit: the host or a cgroup.
func FreeMemory() (free uint64, what string, err error) {
	free, what, err = cgroup.Host.FreeMemory()
	if err != nil {
		err = fmt.Errorf("host: free memory: %w", err)
	}
	return free, what, err
}

// CgroupMemory returns the lowest memory limit of the cgroups around this process, or 0 if there is none.
func CgroupMemory() uint64 { return cgroup.Host.MemoryLimit() }
