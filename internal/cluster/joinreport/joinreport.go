// Package joinreport lets a rank tell its launcher how its join went, so that the launcher can tell a rank that failed from one
// whose world or rendezvous went away while it was joining. It also says when the rank's last world ended.
//
// The report is a file that the launcher creates and names in SERRY_JOIN_REPORT, with one State per line. Unlike a key of the
// rendezvous, it works when the rendezvous is down, and whatever prefix the program gives its keys. Unlike a pipe, it reaches the
// rank's child processes.
package joinreport

import (
	"os"
	"strings"

	"github.com/serry-project/serry/internal/base/knob"
)

// State is how far a rank has come with joining.
type State string

// The states of a rank.
const (
	None       State = ""            // it has not called Join, or cannot write its report
	Joining    State = "joining"     // it is in Join
	Joined     State = "joined"      // it is or was a member of a world
	WorldEnded State = "world-ended" // Join failed because all members are gone
	NoQuorum   State = "no-quorum"   // Join failed because too few members could be reached
	Failed     State = "failed"      // Join failed for another reason
)

// Write appends a state to this process's report, if it has one. Errors are ignored: without a report, the launcher counts every failure
// against the rank's restarts.
func Write(s State) {
	if s == Joined {
		worlds.Add(1)
	}
	write(string(s))
}

func write(line string) {
	path, _ := knob.JoinReport.Get()
	if path == "" {
		return
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return
	}
	_, _ = f.WriteString(line + "\n")
	_ = f.Close()
}

// Read returns the state of the rank whose report is at path.
func Read(path string) State {
	b, _ := os.ReadFile(path)
	return parse(string(b))
}

// parse returns Joined if the rank has ever joined a world, and otherwise its last state.
func parse(report string) State {
	last := None
	for line := range strings.Lines(report) {
		switch s := State(strings.TrimSuffix(line, "\n")); s {
		case Joined:
			return Joined
		case Joining, WorldEnded, NoQuorum, Failed:
			last = s
		}
	}
	return last
}
