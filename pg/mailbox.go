package pg

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/p2p"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// This file connects a group to its p2p.Mailbox.

func (g *Group) openMailbox() {
	v := g.comm.Current()
	g.cursor.g = &g.groupCore
	g.cursor.at.Store(&messagePosition{epoch: v.Epoch, ver: v})
	cfg := p2p.Config{
		ID: g.id, Rank: g.rank, Slots: g.worldRanks, Timeout: g.opts.Timeout, Raise: g.opts.Mode == Raise, KeepMessages: g.opts.KeepMessages,
		Group: &g.cursor, Process: g.proc.ground, Observer: messageObserver{g}, Guard: g.proc.guard, Congested: g.w.requestRetry,
		Regions: g.proc.regions(), Pools: g.comm.Blocks().Pools(), GPUFailed: g.proc.gpuFailed,
	}
	if g.proc.mesh != nil {
		cfg.Links = g.proc.mesh
	}
	g.p2p = p2p.New(cfg, v.Epoch)
}

// requestRetry asks the event loop to resend the frames that met a full link.
func (w *World) requestRetry() {
	if w.retryTimer.request() {
		w.proc.ground.Post()
	}
}

// messagePosition is the epoch that sends and receives are in: the latest, or the one before a loss that has not been reported. It is
// immutable once a cursor points to it.
type messagePosition struct {
	epoch uint64
	ver   *collectives.Version // nil if err is set, so that dead members' memory can be unmapped
	err   error                // the loss or failure that ends this epoch

	losses []p2p.Loss // with KeepMessages: the losses that were passed, but not acknowledged
}

// advance moves to the next epoch. It returns false if messages must stop before that, permanently or until the loss is acknowledged.
func (p *messagePosition) advance(g *groupCore, t epochRecord) bool {
	switch {
	case t.fail != "":
		p.ver, p.err = nil, &GroupFailed{g.id, t.epoch, t.fail}
	case t.loss != nil && !t.allLeft && g.opts.KeepMessages:
		p.epoch, p.losses = t.epoch, append(slices.Clip(p.losses), t.loss.forMessages())
	case t.loss != nil && !t.allLeft:
		p.ver, p.err = nil, t.loss
	default:
		p.epoch = t.epoch
	}
	return p.err == nil
}

func (e *RankLost) forMessages() p2p.Loss { return p2p.Loss{Epoch: e.Epoch, Ranks: e.Lost, Err: e} }

// cursor follows the versions of a group on behalf of its messages. It implements p2p.Group.
type cursor struct {
	g  *groupCore
	at atomic.Pointer[messagePosition]
}

func (c *cursor) Epoch() (uint64, error) {
	for {
		p := c.at.Load()
		if p.err != nil {
			return p.epoch, p.err
		}
		v := p.ver.Next()
		if v == nil {
			return p.epoch, nil
		}
		n := &messagePosition{epoch: p.epoch, ver: v, losses: p.losses}
		n.advance(c.g, c.g.recordOf(v))
		c.at.CompareAndSwap(p, n)
	}
}

// epoch is Epoch without advancing.
func (c *cursor) epoch() uint64 { return c.at.Load().epoch }

func (c *cursor) Losses() []p2p.Loss                         { return c.at.Load().losses }
func (c *cursor) Size() int                                  { return c.g.numRanks() }
func (c *cursor) Version() *collectives.Version              { return c.g.comm.Current() }
func (c *cursor) Member(rank int) (collectives.Member, bool) { return c.g.comm.Member(rank) }
func (c *cursor) Closed() error                              { return c.g.overErr() }

func (c *cursor) Aborted() error {
	if a := c.g.aborted.Load(); a != nil {
		return a
	}
	return nil
}

func (c *cursor) LossError(ranks []int, epoch uint64, why string) error {
	e := &RankLost{Lost: ranks, Epoch: epoch, Why: why}
	for _, r := range ranks {
		e.Slots = append(e.Slots, c.g.worldRanks[r])
	}
	return e
}

func (c *cursor) LossEpoch(err error) uint64 { return lossEpoch(err) }

// lossEpoch returns the epoch of the loss that err reports, or 0.
func lossEpoch(err error) uint64 {
	if e, ok := errors.AsType[*RankLost](err); ok {
		return e.Epoch
	}
	return 0
}

// messageObserver implements p2p.Observer.
type messageObserver struct{ g *Group }

func (o messageObserver) Began(c flight.Call, now time.Duration) telemetry.Local {
	o.g.waiting.markUsed()
	return o.g.track.BeginLocal(&c, o.g.cursor.epoch(), now)
}

func (o messageObserver) Ended(l telemetry.Local, err error) {
	o.g.track.EndLocal(l, outcomeOf(err), o.g.cursor.epoch())
}

func (o messageObserver) WaitBegan() uint64   { return o.g.proc.waits.begin() }
func (o messageObserver) ShowWait(w p2p.Wait) { o.g.comm.ShowMessage(w.Seq, w.Rank, w.Since) }

// WaitEnded counts the wait for no particular rank: a receive that waits for a rare message says nothing about its sender's speed.
func (o messageObserver) WaitEnded(took time.Duration) {
	w := o.g.w
	w.proc.waits.end(took)
	if w.proc.obs.card.On() {
		now := w.proc.ground.Now()
		w.proc.obs.card.Waited(now-took, now, &Set{})
	}
}
