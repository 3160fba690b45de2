package pg

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// slurmTask starts a rank with the variables that srun gives to one of a job's tasks, and with the further ones in more.
func slurmTask(t *testing.T, a loopArgs, job, task, tasks int, more ...string) *harness.Proc {
	a.Pause = 5 * time.Millisecond
	env := strings.Fields(fmt.Sprintf("SLURM_JOB_ID=%d SLURM_STEP_ID=0 SLURM_PROCID=%d SLURM_NTASKS=%d SLURM_STEP_NUM_TASKS=%[3]d", job, task, tasks))
	return a.start(t, func(c *exec.Cmd) { c.Env = append(append(c.Environ(), env...), more...) })
}

func requireRefused(t *testing.T, p *harness.Proc, why string) {
	t.Helper()
	_, err := p.Wait(time.Minute)
	require.ErrorContains(t, err, why)
}

func awaitClaim(t *testing.T, dir string, rank int) {
	st, err := rendezvous.Open(t.Context(), "file://"+dir)
	require.NoError(t, err)
	defer st.Close()
	claimed(t, within(t, time.Minute), st, rank)
}

func TestTwoJobsNeverFormOneWorld(t *testing.T) {
	t.Parallel()
	const foreign = "this rank belongs to Slurm job 2.0, but the world at its rendezvous to Slurm job 1.0"
	dir := t.TempDir()
	rank := func(r int, rejoin bool) loopArgs { return loopArgs{Rank: r, Size: 2, Dir: dir, Rejoin: rejoin} }
	zero := slurmTask(t, rank(0, false), 1, 0, 2)
	awaitClaim(t, dir, 0)
	requireRefused(t, slurmTask(t, rank(1, false), 2, 1, 2), foreign)
	requireRefused(t, slurmTask(t, loopArgs{Rank: 2, Size: 3, Dir: dir}, 3, 2, 3), "Slurm job 3.0") // this does not close the world either
	one := slurmTask(t, rank(1, false), 1, 1, 2)
	require.Equal(t, uint64(1), activeAs(t, zero, time.Minute, 0, 1))

	one.Signal(syscall.SIGKILL)
	activeAs(t, zero, time.Minute, 0)
	requireRefused(t, slurmTask(t, rank(1, false), 2, 1, 2), foreign) // a vacant rank makes no difference
	requireRefused(t, slurmTask(t, rank(1, true), 2, 1, 2), foreign)  // nor does a restart of the refused rank
	requireRefused(t, slurmTask(t, loopArgs{Size: 1, Dir: dir, Rejoin: true}, 4, 0, 1), "SLURM_PROCID makes this process rank 0 of 1, but the world has 2 ranks")

	replacement := slurmTask(t, rank(1, true), 5, 0, 1, "RANK=1", "WORLD_SIZE=2")
	require.Equal(t, uint64(3), activeAs(t, replacement, time.Minute, 0, 1), "no other process was admitted or evicted")
}

// A job that has ended leaves its world at a rendezvous that outlives it, whether or not the world had started.
func TestNextJobReplacesTheWorldOfAnEndedOne(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for ranks := 1; ranks <= sized(1, 2); ranks++ {
		dir := t.TempDir()
		var old []*harness.Proc
		for r := range ranks {
			old = append(old, slurmTask(t, loopArgs{Rank: r, Size: 2, Dir: dir}, 1, r, 2))
			awaitClaim(t, dir, r)
		}
		if ranks == 2 {
			activeAs(t, old[0], time.Minute, 0, 1)
		}
		for _, p := range old {
			p.Signal(syscall.SIGKILL)
			_, _ = p.Wait(time.Minute)
		}
		slurmTask(t, loopArgs{Rank: 0, Size: 2, Dir: dir}, 2, 0, 2)
		require.Equal(t, uint64(1), activeAs(t, slurmTask(t, loopArgs{Rank: 1, Size: 2, Dir: dir}, 2, 1, 2), time.Minute, 0, 1))
	}
}

func TestLongestWorldName(t *testing.T) {
	_, err := Join(t.Context(), Config{Size: 1, Store: rendezvous.NewMem(), Name: strings.Repeat("x", 1<<16)})
	require.ErrorContains(t, err, "Config.Name has 65536 bytes")
}
