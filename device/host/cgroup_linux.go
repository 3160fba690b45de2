package host

import (
	"fmt"
	"runtime"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/hardware/cgroup"
)

// Cores returns the number of cores that this process may use at once: the size of its affinity mask, or its cgroup's CPU quota (rounded
// up) if that is smaller. The result is at least 1.
func Cores() int { return cgroup.Host.Cores(affinity()) }

func affinity() int {
	var set unix.CPUSet
	if err := unix.SchedGetaffinity(0, &set); err != nil {
		return runtime.NumCPU() // the host has more CPUs than a CPUSet can hold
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
