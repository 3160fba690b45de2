package pg

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/p2p"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// messenger connects a group to the p2p.Mailbox that holds its sends and receives. Messages have no place in the order of the group's
// operations, and do not take the progress lock. So the messenger follows the group's versions on its own, and stops at a loss that the
// program has not acknowledged. It implements p2p.Group. Any goroutine may call its methods.
type messenger struct {
	*groupCore
	box *p2p.Mailbox
	at  atomic.Pointer[messagePosition]
}

// open creates the mailbox. congested is called when a frame has met a full link, and asks for a call of box.Retry.
func (m *messenger) open(g *groupCore, congested func()) {
	v := g.comm.Current()
	m.groupCore = g
	m.at.Store(&messagePosition{epoch: v.Epoch, ver: v})
	cfg := p2p.Config{
		ID: g.id, Rank: g.rank, Slots: g.worldRanks, Timeout: g.opts.Timeout, Raise: g.opts.Mode == Raise, KeepMessages: g.opts.KeepMessages,
		Group: m, Process: g.proc.ground, Observer: messageObserver{m}, Guard: g.proc.guard, Congested: congested,
		Regions: g.proc.regions(), Pools: g.comm.Blocks().Pools(), GPUFailed: g.proc.gpuFailed,
		OnProbation: g.proc.probation.isOn, Rejected: g.reportMessage,
	}
	if g.proc.mesh != nil {
		cfg.Links = g.proc.mesh
	}
	m.box = p2p.New(cfg, v.Epoch)
}

// inherit gives a joiner's messages the loss that is pending on the members, so that they fail on all ranks.
func (m *messenger) inherit(e *RankLost) {
	if !m.opts.KeepMessages {
		m.at.Store(&messagePosition{epoch: e.Epoch - 1, err: e})
		return
	}
	at := *m.at.Load()
	at.losses = []p2p.Loss{e.forMessages()}
	m.at.Store(&at)
}

// resume lets messages continue after the last pending loss has been acknowledged. They continue in the last applied epoch, or as far
// into the backlog as no further loss stops them. The caller holds the progress lock.
func (m *messenger) resume(log *lossLog) {
	at := &messagePosition{epoch: log.epoch(), ver: log.newest()}
	for _, t := range log.allBacklog() {
		if !at.advance(m.groupCore, t) {
			break
		}
	}
	m.box.Resume(log.epoch(), func() { m.at.Store(at) })
}

// messagePosition is the epoch that sends and receives are in: the latest, or the one before a loss that has not been reported. It is
// immutable once the messenger points to it.
type messagePosition struct {
	epoch uint64
	ver   *collectives.Version // nil if err is set, so that dead members' memory can be unmapped
	err   error                // the loss or failure that ends this epoch

	losses []p2p.Loss // with KeepMessages: the losses that were passed, but not acknowledged
}

// advance moves to the next epoch. It returns false if messages must stop before that, permanently or until the loss is acknowledged.
func (p *messagePosition) advance(g *groupCore, t epochRecord) bool {
	if t.admits && len(p.losses) > 1 {
		var es []*RankLost
		for _, l := range p.losses {
			es = append(es, l.Err.(*RankLost))
		}
		p.losses = []p2p.Loss{mergeLosses(es).forMessages()}
	}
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

func (m *messenger) Epoch() (uint64, error) {
	for {
		p := m.at.Load()
		if p.err != nil {
			return p.epoch, p.err
		}
		v := p.ver.Next()
		if v == nil {
			return p.epoch, nil
		}
		n := &messagePosition{epoch: p.epoch, ver: v, losses: p.losses}
		n.advance(m.groupCore, m.recordOf(v))
		m.at.CompareAndSwap(p, n)
	}
}

// epoch is Epoch without advancing.
func (m *messenger) epoch() uint64 { return m.at.Load().epoch }

func (m *messenger) Losses() []p2p.Loss                         { return m.at.Load().losses }
func (m *messenger) Size() int                                  { return m.numRanks() }
func (m *messenger) Version() *collectives.Version              { return m.comm.Current() }
func (m *messenger) Member(rank int) (collectives.Member, bool) { return m.comm.Member(rank) }
func (m *messenger) Closed() error                              { return m.overErr() }

func (m *messenger) Aborted() error {
	if a := m.aborted.Load(); a != nil {
		return a
	}
	return nil
}

func (m *messenger) LossError(ranks []int, epoch uint64, why string) error {
	e := &RankLost{Lost: ranks, Epoch: epoch, Why: why}
	for _, r := range ranks {
		e.Slots = append(e.Slots, m.worldRanks[r])
	}
	return e
}

func (m *messenger) LossEpoch(err error) uint64 { return lossEpoch(err) }

// lossEpoch returns the epoch of the loss that err reports, or 0.
func lossEpoch(err error) uint64 {
	if e, ok := errors.AsType[*RankLost](err); ok {
		return e.Epoch
	}
	return 0
}

// messageObserver implements p2p.Observer.
type messageObserver struct{ m *messenger }

func (o messageObserver) Began(c flight.Call, now time.Duration) telemetry.Local {
	o.m.markUsed()
	return o.m.track.BeginLocal(&c, o.m.epoch(), now)
}

func (o messageObserver) Ended(l telemetry.Local, err error) {
	if err == nil {
		o.m.proc.probation.countOperation()
	}
	o.m.track.EndLocal(l, outcomeOf(err), o.m.epoch())
}

func (o messageObserver) WaitBegan() uint64   { return o.m.proc.waits.begin() }
func (o messageObserver) ShowWait(w p2p.Wait) { o.m.comm.ShowMessage(w.Seq, w.Rank, w.Since) }

// WaitEnded counts the wait for no particular rank: a receive that waits for a rare message says nothing about its sender's speed.
func (o messageObserver) WaitEnded(took time.Duration) {
	o.m.proc.waits.end(took)
	if o.m.proc.obs.card.On() {
		now := o.m.proc.ground.Now()
		o.m.proc.obs.card.Waited(now-took, now, &Set{})
	}
}

func (m *messenger) newCall(op ops.Op, buf Buffer, rank int, tag uint32, opts *MessageOptions) (*p2p.Call, error) {
	c, err := m.box.NewCall(op, buf.Data, rank, tag)
	if err == nil && gpu.Loaded() && !opts.Host {
		err = c.FindGPU(opts.Stream)
	}
	return c, err
}
