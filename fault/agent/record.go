package agent

import (
	"io"

	"github.com/serry-project/serry/fault"
)

// Record writes all inputs and outputs of the machine to w, for fault.Replay. It must be called before Start.
//
// Each step is one Write on the event loop, before its effects are carried out, so the last step of a killed process is recorded too. w
// should be a file, since it must not block. Such a write takes 1.3 µs (30 µs at the 99th percentile under load), and a view change has
// about 20 steps. Buffering the writes would lose the last and most important steps of a killed process. Writing to a mapped file would
// turn a full disk into SIGBUS.
func (a *Agent) Record(w io.Writer) {
	failed := false
	a.tape = &fault.Tape{Write: func(b []byte) {
		if failed {
			return // stop recording after a failed write, because the later steps could not be replayed
		}
		if _, err := w.Write(b); err != nil {
			failed = true
			a.log.Warn("stopped recording the membership log", "err", err)
		}
	}}
}
