package engine

import (
	"context"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

const (
	idlePoll = 50 * time.Millisecond // how often an idle rank checks, locally, for a death or a replacement
	idleStep = time.Second           // how often idle ranks run an empty step, which finds ranks that hang
	joinStep = 2 * time.Millisecond  // the interval of empty steps while a replacement waits for a Boundary
	busyStep = 20 * time.Millisecond // the interval of empty steps while the placement is changing
)

// inbox holds the input that this rank has received and the ranks have not applied yet.
type inbox struct {
	commands <-chan sched.Command
	end      <-chan struct{}
	pending  []sched.Command
	ended    bool
}

// poll receives what has arrived, and returns the number of pending commands.
func (in *inbox) poll() int {
	for {
		select {
		case c := <-in.commands:
			in.pending = append(in.pending, c)
		case <-in.end:
			in.ended, in.end = true, nil
		default:
			return len(in.pending)
		}
	}
}

func (in *inbox) pop() sched.Command {
	c := in.pending[0]
	in.pending[0], in.pending = sched.Command{}, in.pending[1:]
	return c
}

// wait sleeps until there is a reason to run a step. Every rank gets the same commands and views, so all wake at about the same time. epoch
// is the epoch of the previous step, and busy is true while the placement is changing.
func (in *inbox) wait(ctx context.Context, w *pg.World, epoch uint64, busy bool) error {
	if len(in.pending) > 0 {
		return nil
	}
	polls, interval := int(idleStep/idlePoll), idlePoll
	if busy {
		polls, interval = 2, busyStep
	}
	t := time.NewTimer(joinStep)
	defer t.Stop()
	for range polls {
		select {
		case c := <-in.commands:
			in.pending = append(in.pending, c)
			return nil
		case <-in.end:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.C:
		}
		if joining := w.Newcomers(); !joining.Empty() || w.Epoch() != epoch {
			return nil
		}
		t.Reset(interval)
	}
	return nil
}
