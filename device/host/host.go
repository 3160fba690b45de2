// Package host wraps what the shared-memory runtime needs from the operating system: sealed anonymous segments, futexes on shared words,
// death words (futex words that the kernel marks when a process dies), pidfds, descriptor passing, epoll, eventfd, and the identity of this
// process and its host.
//
// It knows nothing of ranks, groups or messages. On systems other than Linux everything compiles, and what cannot work returns
// [ErrUnsupported].
//
// Programs normally use packages pg and ep instead.
package host

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

// ErrUnsupported is returned by every operation that this operating system or kernel does not support. It wraps errors.ErrUnsupported.
var ErrUnsupported = fmt.Errorf("host: %w", errors.ErrUnsupported)

// ErrNoMemory is wrapped by the error of CreateSegment and CreateShared when
// the host, the cgroup or a resource limit has no room for the segment.
var ErrNoMemory = errors.New("not enough memory")

// ErrNotSealed is wrapped by the error of OpenSegment for a descriptor whose
// owner could still truncate it, which would turn a load into SIGBUS.
var ErrNotSealed = errors.New("not sealed against shrinking")

var clockBase = time.Now()

// Nanotime is a monotonic clock in nanoseconds. Its zero is near the start of
// the process, so values of different processes cannot be compared.
func Nanotime() int64 { return int64(time.Since(clockBase)) }

// HugePage is the size of a transparent huge page where pages have 4 KiB.
//
// Deprecated: Use [HugePageSize], which is also right for other page sizes.
const HugePage = 2 << 20

// HugePageSize returns the size of a transparent huge page: 2 MiB where pages have 4 KiB, and 512 MiB where they have 64 KiB.
func HugePageSize() int { return hugePageSize() }

var hugePageSize = sync.OnceValue(func() int {
	text, _ := os.ReadFile("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
	return parseHugePageSize(string(text), os.Getpagesize())
})

// parseHugePageSize parses the kernel's hpage_pmd_size file, which a container may lack. If text is invalid, it returns the size that one
// page of 8-byte page table entries maps.
func parseHugePageSize(text string, page int) int {
	if n, err := strconv.Atoi(strings.TrimSpace(text)); err == nil && n >= page && n&(n-1) == 0 {
		return n
	}
	return page / 8 * page
}
