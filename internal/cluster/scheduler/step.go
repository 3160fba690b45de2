package scheduler

import (
	"errors"
	"fmt"
	"hash/crc32"
	"net"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/base/knob"
)

// Step describes a Slurm step that runs one launcher on each node.
type Step struct {
	Nodes, Node int
	Rendezvous  string // host:port on the first node
	RunID       string
}

// The port of a step's rendezvous lies below Linux's ephemeral range. It is derived from the job id, so that the tasks of a job array,
// whose ids are consecutive, get different ports and can share a node.
const (
	firstPort = 20000
	ports     = 9000
)

// StepNodes returns the number of nodes of the Slurm step, or -1 outside of one.
func StepNodes(getenv func(string) string) int { return number(getenv, knob.SlurmNodes.Name()) }

// StepOf returns the step to which the launcher with this environment belongs.
func StepOf(getenv func(string) string) (Step, error) {
	s := Step{Nodes: StepNodes(getenv), Node: number(getenv, knob.SlurmNode.Name())}
	job, step := number(getenv, knob.SlurmJob.Name()), number(getenv, knob.SlurmStep.Name())
	if s.Nodes < 1 || s.Node < 0 || job < 0 || step < 0 {
		return s, errors.New("this is not a task of a Slurm step: start the command with srun, also in a batch script")
	}
	if tasks := number(getenv, "SLURM_STEP_NUM_TASKS"); tasks != s.Nodes {
		return s, fmt.Errorf("the step has %d tasks on %d nodes: give srun --ntasks-per-node 1, and serry run the number of ranks on a node", tasks, s.Nodes)
	}
	list, from := knob.SlurmNodeList.Text(getenv)
	host := firstHost(list)
	if from == "" || host == "" {
		return s, fmt.Errorf("cannot find the first node in %s=%q", knob.SlurmNodeList.Name(), list)
	}
	port := firstPort + (job%ports+int(crc32.ChecksumIEEE([]byte(strconv.Itoa(step)))%ports))%ports
	s.Rendezvous, s.RunID = net.JoinHostPort(host, strconv.Itoa(port)), fmt.Sprintf("slurm-%d.%d", job, step)
	if requeues := number(getenv, knob.SlurmRequeues.Name()); requeues > 0 { // a replacement for the earlier run must not join this one
		s.RunID += fmt.Sprintf("-%d", requeues)
	}
	return s, nil
}

// firstHost returns the first name in a list such as "rack[1-2]n[07,09],login", or "" if it has none.
func firstHost(list string) string {
	var host strings.Builder
	for {
		i := strings.IndexAny(list, "[,")
		if i < 0 {
			return host.String() + list
		}
		host.WriteString(list[:i])
		if list[i] == ',' {
			return host.String()
		}
		ranges, rest, closed := strings.Cut(list[i+1:], "]")
		digits := len(ranges) - len(strings.TrimLeft(ranges, "0123456789"))
		if !closed || digits == 0 {
			return ""
		}
		host.WriteString(ranges[:digits])
		list = rest
	}
}
