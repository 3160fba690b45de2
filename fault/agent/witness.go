package agent

import (
	"context"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/witness"
)

// Vote carries out a fault.AskWitness. It is called on the event loop, and must not block. It may call answer later, from any
// goroutine, or never.
type Vote func(q fault.AskWitness, answer func(fault.Witnessed))

// VoteOf returns a Vote that sends each request to w on a goroutine of its own, with the request's time limit.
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
