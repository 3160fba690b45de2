package host

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/topo"
)

func TestAvoidKeepsTheAffinity(t *testing.T) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	affinity := func() (s unix.CPUSet) {
		require.NoError(t, unix.SchedGetaffinity(0, &s))
		return s
	}
	before := affinity()
	require.Equal(t, before.Count() > 1, Avoid([]int{Core()}))
	require.Equal(t, before, affinity())

	var one unix.CPUSet
	one.Set(Core())
	require.NoError(t, unix.SchedSetaffinity(0, &one))
	defer func() { require.NoError(t, unix.SchedSetaffinity(0, &before)) }()
	require.False(t, Avoid([]int{Core()}))
	require.True(t, Avoid([]int{Core() + 1}))
	require.Equal(t, one, affinity())
}

func TestRunnable(t *testing.T) {
	require.Positive(t, Runnable()) // this thread is
	require.Zero(t, testing.AllocsPerRun(10, func() { Runnable() }))
}

func TestSegmentPrefersItsNode(t *testing.T) {
	here := Topology().CPU(Core())
	maps, _ := os.ReadFile("/proc/self/numa_maps")
	if _, _, e := unix.Syscall6(unix.SYS_GET_MEMPOLICY, 0, 0, 0, 0, 0, 0); e != 0 || here.Node == topo.Unknown || len(maps) == 0 {
		t.Skip("there are no memory policies here")
	}
	two := append(slices.Repeat(topo.Topology{here}, len(Topology())), topo.CPU{Node: here.Node + 1})
	defer func(was func() topo.Topology) { topology = was }(topology)
	topology = func() topo.Topology { return two }
	s, err := CreateSparse("near", 1<<20, 0)
	require.NoError(t, err)
	defer s.Close()
	maps, _ = os.ReadFile("/proc/self/numa_maps")
	require.Contains(t, string(maps), fmt.Sprintf("prefer:%d file=/memfd:near", here.Node))
}
