package ep

import (
	"context"
	"errors"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// exchangeQueue runs the dispatches, or the combines, of a Buffer from New in order, in one private group. After a loss it repeats the
// exchanges that come after the cut, over the survivors. The Buffer's lock guards it (see progress).
//
// The group reports each loss at the same operation on all survivors, including replacements. The queue records the loss in
// that exchange, so a given exchange sees the same losses on all ranks.
type exchangeQueue struct {
	g          *pg.Group
	pending    []*queuedExchange // not completed, oldest first
	lastLoss   *RankLost
	takesEarly bool // serving also completes the exchanges
	serving    bool // nothing may wait for a peer (serve.go)
	delayed    bool // an exchange was not published for that reason
}

// queuedExchange is an Exchange with what its queue knows of it, from add until it is complete.
type queuedExchange struct {
	Exchange
	// replan prepares the exchange for the ranks over which it is about to be published. cause is the error of the
	// previous attempt, or nil. It reports whether the queue should try to publish it. It may be nil.
	replan    func(active route.Ranks, version uint64, cause error) bool
	completed func() // or nil

	call        pg.Exchange
	op          *pg.Work    // nil while the exchange is not published
	ready, done bool        // its data is ready; it is complete
	lost        route.Ranks // the ranks whose loss was reported at this exchange
	lastLoss    *RankLost   // the latest loss that the queue had seen when it published the exchange
	result      Result
}

// add appends an exchange to the queue. One that is not ready holds up those after it.
func (l *exchangeQueue) add(e *queuedExchange, ready bool) {
	if e.call.Take == nil {
		e.call.Take = func(parts [][]byte) error { e.Take(parts); return nil }
	}
	e.call.Sizes, e.call.Fill, e.call.Digest = e.Sizes, e.Fill, e.Digest
	e.op, e.ready, e.done, e.lost = nil, ready, false, route.Ranks{}
	l.pending = append(l.pending, e)
}

// publish starts the unpublished exchanges, up to the first one whose data is not ready.
func (l *exchangeQueue) publish(ctx context.Context) error {
	for i := 0; i < len(l.pending) && l.pending[i].ready; {
		e := l.pending[i]
		if e.op != nil {
			i++
			continue
		}
		if !l.mayPublish() {
			break
		}
		active, version := activeRanks(l.g)
		e.call.Version, e.lastLoss = version, l.lastLoss
		if e.replan != nil {
			e.replan(active, version, nil)
		}
		op, err := l.g.Internal(portKey).Start(ctx, &e.call, l.serving)
		switch loss := asLoss(err); {
		case err == nil:
			e.op = op
		case loss != nil:
			if err := l.recover(ctx, loss); err != nil {
				return err
			}
			i = 0
		case errors.Is(err, pg.ErrMoved):
		case e.replan == nil || !e.replan(active, version, err):
			return err
		}
	}
	return nil
}

// wait completes all exchanges up to and including e.
func (l *exchangeQueue) wait(ctx context.Context, e *queuedExchange) error {
	for {
		if err := l.publish(ctx); err != nil || e.done {
			return err
		}
		if l.pending[0].op == nil {
			return ErrOutOfStep
		}
		if err := l.finishOldest(ctx); err != nil || e.done {
			return err
		}
	}
}

// finishOldest waits until the oldest exchange is complete, or must be repeated.
func (l *exchangeQueue) finishOldest(ctx context.Context) error {
	err := l.complete(ctx)
	if loss := asLoss(err); loss != nil {
		return l.recover(ctx, loss)
	}
	return err
}

// complete waits for the oldest exchange, which must be published.
func (l *exchangeQueue) complete(ctx context.Context) error {
	e := l.pending[0]
	res, err := l.g.Internal(portKey).Wait(ctx, e.op)
	if err != nil {
		return err
	}
	e.op, e.done, e.result = nil, true, resultOf(l.g, res)
	l.pending = slices.Delete(l.pending, 0, 1)
	if e.completed != nil {
		e.completed()
	}
	return nil
}

// recover handles a loss. It completes the exchanges up to the cut, and marks the others as unpublished so that they are repeated. It
// records the loss in the first exchange that is repeated.
func (l *exchangeQueue) recover(ctx context.Context, loss *RankLost) error {
	var lost route.Ranks
	note := func(loss *RankLost) {
		for _, r := range loss.Lost {
			lost.Add(r)
		}
		if l.lastLoss == nil || loss.Epoch > l.lastLoss.Epoch {
			l.lastLoss = loss
		}
	}
	note(loss)
	for i := 0; i < len(l.pending) && l.pending[i].op != nil; {
		var err error
		if i == 0 {
			if err = l.complete(ctx); err == nil {
				continue
			}
		} else {
			_, err = l.g.Internal(portKey).Wait(ctx, l.pending[i].op) // it comes after the cut too, so this returns the same loss at once
		}
		loss = asLoss(err)
		if loss == nil {
			return err
		}
		note(loss)
		l.pending[i].op = nil
		i++
	}
	l.pending[0].lost = l.pending[0].lost.Or(lost)
	return nil
}
