// Package scheduler reads what Slurm and Open MPI say about a process. It is pure: the caller passes the environment.
package scheduler

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/base/knob"
)

// Task describes a rank as a task of its scheduler's job. It is zero for a rank that the environment does not describe.
type Task struct {
	// Job is a human-readable name of the job, if that job contains all ranks of the world. Such a job needs no ranks from another job, so
	// two different names mean that two jobs have met by accident. Job is empty for a job with only some of the ranks, such as a
	// replacement.
	Job string
	// Variable is the scheduler's environment variable from which the rank was taken, and Tasks is the scheduler's number of tasks. Both
	// are zero if the rank was set in another way.
	Variable string
	Tasks    int
}

// TaskOf returns the task of the process that has this environment, and wants this rank in a world of this size.
func TaskOf(getenv func(string) string, rank, size int) (t Task) {
	ownRank, set, err := knob.Rank.LookupIn(getenv)
	if !set || err != nil || ownRank != rank {
		return t
	}
	job, tasks := jobOf(getenv, rank)
	_, from := knob.Rank.Text(getenv)
	if ownSize, _, _ := knob.WorldSize.LookupIn(getenv); from != knob.Rank.Name() && ownSize == size && tasks > 0 {
		t.Variable, t.Tasks = from, tasks
	}
	perNode, _, _ := knob.LocalWorldSize.LookupIn(getenv)
	launchers := tasks == number(getenv, knob.GroupWorldSize.Name()) && tasks*perNode == size // each task is a torchrun or a serry run
	if tasks > 0 && (tasks == size || launchers) {
		t.Job = job
	}
	return t
}

// jobOf returns the name of the job, or "" if that is unknown, and its number of tasks, or -1. Open MPI is checked first, because its ranks
// may have inherited Slurm's variables. Each variable contributes at most 255 bytes to the name, which is PMIx's limit.
func jobOf(getenv func(string) string, rank int) (name string, tasks int) {
	tasks = number(getenv, "OMPI_COMM_WORLD_SIZE")
	if tasks > 0 {
		if id, _ := knob.MPIJob.Text(getenv); id != "" {
			name = fmt.Sprintf("Open MPI job %.255s", id)
		}
		return name, tasks
	}
	tasks = number(getenv, "SLURM_STEP_NUM_TASKS")
	if tasks < 0 && number(getenv, "SLURM_PROCID") == rank { // outside a step, SLURM_NTASKS may count only the CPUs that the job has
		tasks = number(getenv, "SLURM_NTASKS")
	}
	if id, _ := knob.SlurmJob.Text(getenv); id != "" {
		name = fmt.Sprintf("Slurm job %.255s", id)
		if step, _ := knob.SlurmStep.Text(getenv); step != "" {
			name += fmt.Sprintf(".%.255s", step)
		}
	}
	return name, tasks
}

// number returns the value of a variable, or -1 if it is not set or not a number.
func number(getenv func(string) string, name string) int {
	n, err := strconv.Atoi(strings.TrimSpace(getenv(name)))
	if err != nil {
		return -1
	}
	return n
}
