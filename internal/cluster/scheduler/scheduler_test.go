package scheduler

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// environment returns a getenv for words of the form NAME=value. A later one replaces an earlier one.
func environment(words string) func(string) string {
	env := map[string]string{}
	for _, word := range strings.Fields(words) {
		name, value, _ := strings.Cut(word, "=")
		env[name] = value
	}
	return func(name string) string { return env[name] }
}

func TestTaskOf(t *testing.T) {
	const step = "SLURM_JOB_ID=7 SLURM_STEP_ID=1 SLURM_PROCID=1 SLURM_NTASKS=9 SLURM_STEP_NUM_TASKS=4 "
	const alone = step + "SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=1 "
	for _, c := range []struct {
		name, env  string
		rank, size int
		want       Task
	}{
		{"no scheduler", "RANK=1 WORLD_SIZE=4", 1, 4, Task{}},
		{"srun", step, 1, 4, Task{"Slurm job 7.1", "SLURM_PROCID", 4}},
		{"srun with RANK", step + "RANK=3 WORLD_SIZE=4", 3, 4, Task{Job: "Slurm job 7.1"}},
		{"a launcher in each task", step + "RANK=5 WORLD_SIZE=8 LOCAL_WORLD_SIZE=2 GROUP_WORLD_SIZE=4", 5, 8, Task{Job: "Slurm job 7.1"}},
		{"the launcher of one node", alone + "RANK=5 WORLD_SIZE=8 LOCAL_WORLD_SIZE=2 GROUP_WORLD_SIZE=4", 5, 8, Task{}},
		{"a replacement", alone + "RANK=2 WORLD_SIZE=4", 2, 4, Task{}},
		{"a replacement without RANK", alone + "WORLD_SIZE=4", 0, 4, Task{Variable: "SLURM_PROCID", Tasks: 1}},
		{"a replacement that chooses in its code", alone, 0, 4, Task{}},
		{"another world of the same process", step, 0, 4, Task{}},
		{"a batch script", "SLURM_JOB_ID=7 SLURM_PROCID=0 SLURM_NTASKS=4 RANK=2 WORLD_SIZE=4", 2, 4, Task{}},
		{"mpirun in a job", step + "OMPI_COMM_WORLD_RANK=2 OMPI_COMM_WORLD_SIZE=3 PMIX_NAMESPACE=55", 2, 3, Task{"Open MPI job 55", "OMPI_COMM_WORLD_RANK", 3}},
	} {
		require.Equal(t, c.want, TaskOf(environment(c.env), c.rank, c.size), c.name)
	}
}

func TestStepOf(t *testing.T) {
	const step = "SLURM_JOB_ID=7 SLURM_STEP_ID=1 SLURM_STEP_NUM_NODES=3 SLURM_STEP_NUM_TASKS=3 SLURM_NODEID=2 SLURM_STEP_NODELIST=n[08-10] "
	s, err := StepOf(environment(step))
	require.NoError(t, err)
	require.Regexp(t, `^n08:2\d{4}$`, s.Rendezvous)
	require.Equal(t, Step{Nodes: 3, Node: 2, Rendezvous: s.Rendezvous, RunID: "slurm-7.1"}, s)
	requeued, err := StepOf(environment(step + " SLURM_RESTART_COUNT=2"))
	require.NoError(t, err)
	require.Equal(t, "slurm-7.1-2", requeued.RunID)
	for _, other := range []string{"SLURM_JOB_ID=8", "SLURM_STEP_ID=2"} {
		next, err := StepOf(environment(step + other))
		require.NoError(t, err)
		require.NotEqual(t, s.Rendezvous, next.Rendezvous)
	}
	for change, why := range map[string]string{
		"SLURM_STEP_ID=": "start the command with srun", "SLURM_STEP_NUM_TASKS=6": "--ntasks-per-node 1", "SLURM_STEP_NODELIST=n[": "first node",
	} {
		_, err := StepOf(environment(step + change))
		require.ErrorContains(t, err, why)
	}
}

func FuzzFirstHost(f *testing.F) {
	for list, want := range map[string]string{"a": "a", "a,b[1-2]": "a", "n[007,9-11],m": "n007", "rack[1-2]n[3,5]-ib,x": "rack1n3-ib", "n[x]": ""} {
		require.Equal(f, want, firstHost(list))
		f.Add(list)
	}
	f.Fuzz(func(t *testing.T, list string) {
		require.False(t, strings.ContainsAny(firstHost(list), "[,"))
	})
}
