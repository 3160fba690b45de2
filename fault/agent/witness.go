package agent

import (
	"context"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/witness"
)

// Vote carries out what the machine asks of the witness. It is called on the loop thread and must not block: answer may be
// called later, from any thread, or never.
type Vote func(q fault.AskWitness, answer func(fault.Witnessed))

// VoteOf asks w, each question on a goroutine of its own that ends in time.
func VoteOf(w witness.Witness) Vote {
	return func(q fault.AskWitness, answer func(fault.Witnessed)) {
		go func() {
			defer bug.Caught()
			ctx, cancel := context.WithTimeout(context.Background(), q.Within)
			defer cancel()
			held, err := w.Swap(ctx, q.Old, q.New)
			a := fault.Witnessed{Held: held}
			if err != nil {
				a = fault.Witnessed{Err: err.Error()}
			}
			answer(a)
		}()
	}
}
