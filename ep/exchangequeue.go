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
// The group reports each loss at the same operation on all survivors, including replacements. The queue records the loss in the Exchange of
// that operation, so a given Exchange sees the same losses on all ranks.
type exchangeQueue struct {
	g          *pg.Group
	port       port
	pending    []*queuedExchange // not completed, oldest first
	lastLoss   *RankLost
	takesEarly bool // serving also completes the exchanges
	serving    bool // nothing may wait for a peer (serve.go)
	delayed    bool // an exchange was not published for that reason
}

// queuedExchange tracks one exchange from add until it is complete.
type queuedExchange struct {
	x      *Exchange // nil while the exchange's data is not ready
	call   pg.Exchange
	op     *pg.Pair // nil while the exchange is not published
	done   bool
	lost   route.Ranks // the ranks whose loss was reported at this exchange
	result Result
}

func (l *exchangeQueue) open(ctx context.Context, parent *pg.Group, purpose string) (found bool, err error) {
	if l.g, found, err = portOf(parent).Private(ctx, purpose); err == nil {
		l.port = portOf(l.g)
	}
	return found, err
}

// add appends an exchange to the queue. If x is nil, it reserves the position for a later setExchange.
func (l *exchangeQueue) add(e *queuedExchange, x *Exchange) {
	if e.call.Take == nil {
		e.call.Take = func(parts [][]byte) error { e.x.Take(parts); return nil }
	}
	e.op, e.done, e.lost = nil, false, route.Ranks{}
	e.setExchange(x)
	l.pending = append(l.pending, e)
}

func (e *queuedExchange) setExchange(x *Exchange) {
	e.x = x
	if x != nil {
		e.call.Sizes, e.call.Fill, e.call.Digest = x.Sizes, x.Fill, x.Digest
	}
}

// publish starts the unpublished exchanges, up to the first one whose data is not ready.
func (l *exchangeQueue) publish(ctx context.Context) error {
	for i := 0; i < len(l.pending) && l.pending[i].x != nil; {
		e := l.pending[i]
		if e.op != nil {
			i++
			continue
		}
		if !l.mayPublish() {
			break
		}
		active, version := activeRanks(l.port)
		e.call.Version, e.x.lost, e.x.lastLoss = version, e.lost, l.lastLoss
		if e.x.replan != nil {
			e.x.replan(active, version, nil)
		}
		op, err := l.port.Start(ctx, &e.call, l.serving)
		switch loss := asLoss(err); {
		case err == nil:
			e.op = op
		case loss != nil:
			if err := l.recover(ctx, loss); err != nil {
				return err
			}
			i = 0
		case errors.Is(err, pg.ErrMoved):
		case e.x.replan == nil || !e.x.replan(active, version, err):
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
	res, err := e.op.Combined(ctx)
	if err != nil {
		return err
	}
	e.op, e.done, e.result = nil, true, Result{Seq: res.Seq, Epoch: res.Epoch, Active: ranksOf(l.g, res.Active)}
	l.pending = slices.Delete(l.pending, 0, 1)
	if e.x.completed != nil {
		e.x.completed()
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
			_, err = l.pending[i].op.Combined(ctx) // it comes after the cut too, so this returns the same loss at once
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

// asLoss returns the loss that a process group's error reports, or nil.
func asLoss(err error) *RankLost {
	loss, _ := translate(err).(*RankLost)
	return loss
}
