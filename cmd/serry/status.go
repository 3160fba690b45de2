package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/pg"
)

// exitStuck is the exit code of serry status when a rank is stuck or lost.
const exitStuck = 3

func statusCommand() *cobra.Command {
	var after, timeout time.Duration
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "status [PID|ADDR|INVITATION]... | status URL",
		Short: "Show what each rank is doing, and which one holds up the others; or a proxy's instances",
		Long: `Show each rank of a world: the last operation it entered and completed, which ranks it waits for, and for how long.
If ranks are stuck, name the rank that they all end up waiting for. Otherwise name the stragglers, if there are any:
ranks to which others have steadily lost a fifth of their time or more in the last 15 seconds.
Where the cause is known, name it: a slow rank, a hot expert, or a host with a slow network port.
If ranks cannot reach a quorum, say so, and blame no rank.

Give the pid of a rank or of its launcher, a rank's address (host:port, as in the logs), or an invitation
(World.Invite). Without arguments, show every world on this host that this user can read.

Ranks on this host are read through /proc without disturbing them, even if they hang, are stopped or have died. Ranks on
other hosts are queried over the network. An invitation needs the job's SERRY_SECRET, if it has one.

A rank is lost from the moment it dies or is evicted until a replacement joins. A rank that left cleanly is not lost.
Rank numbers are world ranks, also for subgroups. Each line shows the group in which that rank has waited longest;
--json has all groups. The lines after the table name the transport of large data between the ranks: shm, tcp or rdma.

With the URL of serry proxy, show its instances, and whether each one's streams have somewhere to go. That needs the
proxy's SERRY_ADMIN_TOKEN, if it has one. The exit code is 3 if an instance is down, or its streams are not protected.

Exit codes: 0 no rank is stuck, 3 a rank is stuck or lost, 1 no answer, 2 wrong command line.
A rank without a quorum counts as stuck. The exit code is also 3 while experts have no live replica.`,
		Example: "  serry status\n  serry status 4711\n  serry status --json 10.0.0.2:40123\n  serry status http://127.0.0.1:8000",
		RunE: func(cmd *cobra.Command, args []string) error {
			if after < 0 || timeout <= 0 {
				return &exitCode{exitUsage, errors.New("--after must not be negative, and --timeout must be above 0")}
			}
			if len(args) == 1 && strings.Contains(args[0], "://") {
				return proxyStatus(cmd, args[0], timeout, asJSON)
			}
			from, err := sources(args)
			if err != nil {
				return err
			}
			var ws []*status.World
			var silent []error // a world that does not answer must not hide the others
			for _, f := range from {
				if w, err := probe.Look(cmd.Context(), f, after, timeout); err != nil {
					silent = append(silent, err)
				} else {
					ws = append(ws, w)
				}
			}
			if len(ws) > 0 {
				if err := printWorlds(cmd.OutOrStdout(), ws, asJSON); err != nil {
					return err
				}
			}
			if len(silent) > 0 {
				return errors.Join(silent...)
			}
			if slices.ContainsFunc(ws, func(w *status.World) bool { return w.Stuck }) {
				return &exitCode{exitStuck, nil}
			}
			return nil
		},
	}
	f := cmd.Flags()
	f.BoolVar(&asJSON, "json", false, "print all details as a JSON array of worlds, or of a proxy's instances")
	durationFlag(f, &after, "after", time.Second, "report a rank as stuck once it has waited this long")
	durationFlag(f, &timeout, "timeout", 2*time.Second, "how long to wait for an answer from another host")
	return cmd
}

// sources returns the worlds that the arguments name, without duplicates. Without arguments it returns all worlds on this host.
func sources(args []string) (from []probe.Source, err error) {
	add := func(more ...probe.Source) {
		for _, m := range more {
			if !slices.ContainsFunc(from, func(f probe.Source) bool { return f.World == m.World }) {
				from = append(from, m)
			}
		}
	}
	for _, a := range args {
		var more []probe.Source
		switch pid, no := strconv.Atoi(a); {
		case no == nil && pid > 0:
			more, err = probe.Process(pid)
		case isAddress(a): // before the test for an invitation, because a host's name may start with "serry"
			more, err = probe.Listens(a)
		case strings.HasPrefix(a, "serry"):
			var one probe.Source
			one, err = pg.Invited(a)
			more = []probe.Source{one}
		default:
			err = &exitCode{exitUsage, fmt.Errorf("%.24q is not a pid, a host:port or an invitation; give a proxy's URL alone", a)}
		}
		if err != nil {
			return nil, err
		}
		add(more...)
	}
	if len(args) > 0 {
		return from, nil
	}
	from, denied := probe.Worlds()
	if len(from) == 0 {
		text := "found no serry ranks on this host"
		if denied > 0 {
			text += fmt.Sprintf(" (%d processes belong to other users; run as their user or as root to see them)", denied)
		}
		return nil, errors.New(text)
	}
	return from, nil
}

func isAddress(s string) bool {
	_, port, err := net.SplitHostPort(s)
	_, no := strconv.ParseUint(port, 10, 16)
	return err == nil && no == nil
}

func printWorlds(out io.Writer, ws []*status.World, asJSON bool) error {
	if asJSON {
		return printJSON(out, ws)
	}
	for i, w := range ws {
		if i > 0 {
			fmt.Fprintln(out)
		}
		if err := w.Print(out); err != nil {
			return err
		}
	}
	return nil
}
