//go:build linux

package pg

import (
	"fmt"
	"os"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// resident returns how many bytes of b are backed by pages.
func resident(t *testing.T, b []byte) (n int) {
	page := os.Getpagesize()
	if skip := int(-uintptr(unsafe.Pointer(&b[0])) & uintptr(page-1)); skip > 0 {
		b = b[skip:]
	}
	pages := make([]byte, (len(b)+page-1)/page)
	_, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&b[0])), uintptr(len(b)), uintptr(unsafe.Pointer(&pages[0])))
	require.Zero(t, errno)
	for _, p := range pages {
		n += int(p&1) * page
	}
	return n
}

func TestWithoutACapMemoryFollowsUse(t *testing.T) {
	w := worlds(t, 1, Config{})[0]
	var groups []*Group
	for range 80 { // together they need more than 64 MiB of staging buffers
		g, err := w.Sub(t.Context(), nil, Options{})
		require.NoError(t, err)
		x := U8(make([]byte, 256<<10))
		_, err = g.AllReduce(t.Context(), x, x, Sum)
		require.NoError(t, err)
		groups = append(groups, g)
	}
	slots := w.proc.mesh.Arena()[:128<<20]
	require.Greater(t, resident(t, slots), 80*256<<10)
	for _, g := range groups {
		require.NoError(t, g.Close(t.Context()))
	}
	require.Eventually(t, func() bool { return resident(t, slots) < 6<<20 }, time.Minute, 10*time.Millisecond)

	b, err := w.Alloc(minArena + 16<<20)
	require.NoError(t, err)
	require.Equal(t, len(b), resident(t, b))
	w.Free(b)
	require.Equal(t, minArena, resident(t, b))
}

func TestArenaSizesRespectLimits(t *testing.T) {
	const GiB = 1 << 30
	for _, c := range []struct {
		limits
		ranks        int
		groups, heap int64
	}{
		{limits{24 * GiB, 1 << 47, 1 << 47}, 4, 96 * GiB, 24 * GiB},
		{limits{2048 * GiB, 1 << 47, 1 << 47}, 8, 256 * GiB, 256 * GiB},
		{limits{2048 * GiB, 1 << 47, 1 << 47}, 1024, 12 * GiB, 4 * GiB},
		{limits{24 * GiB, 32 * GiB, 1 << 47}, 2, 1.5 * GiB, GiB / 2}, // a limit on the address space (ulimit -v)
		{limits{24 * GiB, 1 << 47, 8 * GiB}, 2, 3 * GiB, GiB},        // a limit on the size of files (ulimit -f)
		{limits{}, 2, minArena, minArena},
	} {
		require.Equal(t, arenaSizes{c.groups, c.heap, minArena}, c.uncapped(c.ranks), fmt.Sprint(c))
	}
}
