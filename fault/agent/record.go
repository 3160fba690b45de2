package agent

import (
	"io"

	"github.com/serry-project/serry/fault"
)

// Record has all that the machine is given, and all that it answers, written to w, for fault.Replay: each step with one
// Write, on the loop, before its effects are carried out. So the last step of a process that is killed is there too, and
// w must not block: it is a file. Call it before Start.
func (a *Agent) Record(w io.Writer) {
	failed := false
	a.tape = &fault.Tape{Write: func(b []byte) {
		if failed {
			return // a step that is missing would make all later ones look wrong
		}
		if _, err := w.Write(b); err != nil {
			failed = true
			a.log.Warn("stopped recording the membership log", "err", err)
		}
	}}
}
