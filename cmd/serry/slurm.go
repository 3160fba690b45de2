package main

import (
	"cmp"
	"errors"
	"fmt"
	"net"

	"github.com/spf13/pflag"

	"github.com/serry-project/serry/internal/cluster/scheduler"
)

// applySlurm fills in the flags that --slurm stands for. Without that flag, it warns if each node of a step would run a world of its own.
func (f *runFlags) applySlurm(flags *pflag.FlagSet, getenv func(string) string) error {
	if !f.slurm {
		if nodes := scheduler.StepNodes(getenv); nodes > 1 && f.Nodes == 1 && !f.torchrun.standalone {
			f.warnings = append(f.warnings, fmt.Sprintf("this Slurm step has %d nodes, and each runs a world of its own: "+
				"add --slurm for one world, or --standalone if that is intended", nodes))
		}
		return nil
	}
	step, err := scheduler.StepOf(getenv)
	switch {
	case err != nil:
		return fmt.Errorf("--slurm: %w", err)
	case f.torchrun.standalone:
		return errors.New("give either --slurm or --standalone")
	case flags.Changed("nnodes") && f.Nodes != step.Nodes:
		return fmt.Errorf("--nnodes is %d, but this Slurm step has %d nodes: leave out --nnodes, or --slurm if this replaces a node", f.Nodes, step.Nodes)
	case flags.Changed("node-rank") && f.Node != step.Node:
		return fmt.Errorf("--node-rank is %d, but this is node %d of its Slurm step: leave it out with --slurm", f.Node, step.Node)
	}
	if f.torchrun.masterAddr != "" && f.torchrun.masterPort == "" { // with torchrun's fixed port, the tasks of an array would collide
		host, _, _ := net.SplitHostPort(f.Rendezvous)
		_, port, _ := net.SplitHostPort(step.Rendezvous)
		f.Rendezvous = net.JoinHostPort(host, port)
	}
	f.Nodes, f.Node, f.Rendezvous, f.RunID = step.Nodes, step.Node, cmp.Or(f.Rendezvous, step.Rendezvous), cmp.Or(f.RunID, step.RunID)
	if f.Node == 0 {
		f.notice = fmt.Sprintf("--slurm stands for --nnodes %d --rdzv %s --run-id %s", f.Nodes, f.Rendezvous, f.RunID)
	}
	return nil
}
