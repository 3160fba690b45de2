package host

import (
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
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
