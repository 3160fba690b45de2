package chaos

import (
	"os"
	"runtime"
	"strconv"
	"strings"

	"github.com/serry-project/serry/device/rdma"
)

// Holding counts the system resources that a process holds.
type Holding struct {
	Goroutines, Descriptors, Mappings, Memfds int
	Resident                                  int64 // bytes
	RDMA                                      rdma.Usage
}

// holds counts this process's resources, after a garbage collection.
func holds() (h Holding) {
	runtime.GC()
	runtime.GC() // the second one frees the objects that had finalizers
	h.Goroutines, h.RDMA = runtime.NumGoroutine(), rdma.Live()
	if es, err := os.ReadDir("/proc/self/fd"); err == nil {
		h.Descriptors = len(es) - 1 // without the descriptor that reads the directory
		for _, e := range es {
			if to, err := os.Readlink("/proc/self/fd/" + e.Name()); err == nil && strings.HasPrefix(to, "/memfd:") {
				h.Memfds++
			}
		}
	}
	if b, err := os.ReadFile("/proc/self/maps"); err == nil {
		h.Mappings = strings.Count(string(b), "/memfd:")
	}
	if b, err := os.ReadFile("/proc/self/statm"); err == nil {
		if f := strings.Fields(string(b)); len(f) > 1 {
			n, _ := strconv.ParseInt(f[1], 10, 64)
			h.Resident = n * int64(os.Getpagesize())
		}
	}
	return h
}
