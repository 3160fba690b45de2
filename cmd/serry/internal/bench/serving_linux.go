package bench

import (
	"runtime"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// serverAttributes puts a server in its own process group, and ends it if this process is killed.
func serverAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
}

// allowedCores returns this process's cores in the syntax of VLLM_CPU_OMP_THREADS_BIND.
func allowedCores() string {
	var set unix.CPUSet
	if unix.SchedGetaffinity(0, &set) != nil {
		return "0-" + strconv.Itoa(runtime.NumCPU()-1)
	}
	var cores []string
	for core := 0; len(cores) < set.Count(); core++ {
		if set.IsSet(core) {
			cores = append(cores, strconv.Itoa(core))
		}
	}
	return strings.Join(cores, ",")
}
