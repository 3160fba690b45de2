package pg

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/collectives"
)

// note is what a group keeps of a version: that itself holds the memory of its members, alive or dead.
type note struct {
	epoch, from uint64
	active      Set
	fail        string
	loss        *RankLost // Raise: what is to be reported
	polite      bool      // the lost have all left in order: what the others say to each other goes on
}

func noteOf(v *collectives.Version) note {
	return note{epoch: v.Epoch, from: v.From, active: v.Active, fail: v.Fail}
}

func (g *Group) note(v *collectives.Version) note {
	t := noteOf(v)
	if len(v.Lost) > 0 && g.opts.Mode == Raise {
		t.loss, t.polite = g.rankLost(v), g.w.allLeft(v.Epoch)
	}
	return t
}

// settle takes notice of new versions, and returns what stands in the way of a new operation.
func (g *Group) settle() error {
	if err := g.notice(); err != nil {
		g.w.recorder.Wait()
		return err
	}
	if e := g.lost(); e != nil {
		g.collectiveFailed(e)
		if !g.opts.ManualResume {
			g.resume(func(x *RankLost) bool { return x == e })
		}
		return e
	}
	if g.ended != nil {
		g.w.recorder.Wait()
	}
	return g.ended
}

// lost is the oldest loss that was not returned to anybody.
func (g *Group) lost() *RankLost {
	if len(g.pending) == 0 {
		return nil
	}
	return g.pending[0]
}

// notice takes notice of new versions and of the end.
//
// A version that lost members is taken notice of only once the loss before it has been returned to somebody, or if an
// operation of the queue needs it: so every survivor returns the same losses at the same places of its program, however
// many versions it finds at once. Where operations begin, none is left in news. The versions before a newcomer's entry are taken
// at once: the newcomer starts with all of their losses pending, and the members must be in the same state.
func (g *Group) notice() error {
	if err := g.w.overErr(); err != nil {
		g.failed = err
	}
	if g.closed.Load() && g.failed == nil {
		g.failed = fmt.Errorf("%w: group %x", ErrClosed, g.id)
	}
	if g.failed == nil {
		for v := g.last.Next(); v != nil; v = v.Next() {
			g.last = v
			g.news = append(g.news, g.note(v))
		}
		for len(g.news) > 0 && (len(g.pending) == 0 || g.news[0].epoch <= g.reports.grown.Load() || g.retracted()) {
			t := g.news[0]
			g.news = slices.Delete(g.news, 0, 1)
			g.moved(t)
		}
	}
	if g.failed != nil {
		g.drop(g.failed)
		return g.failed
	}
	return nil
}

// retracted says that the news cut an operation of the queue off.
func (g *Group) retracted() bool {
	if g.queue.empty() {
		return false
	}
	last := g.queue.tail().op.Seq
	return slices.ContainsFunc(g.news, func(t note) bool { return last > t.from })
}

// moved is one new version.
func (g *Group) moved(t note) {
	if g.ended != nil {
		return // only members of a group that is over were lost
	}
	g.previous, g.seen = g.seen, t
	if t.fail != "" {
		g.ended = &GroupFailed{g.id, t.epoch, t.fail}
		g.cutOff(t.from, g.ended)
		return
	}
	if t.loss == nil {
		return
	}
	g.pending = append(g.pending, t.loss)
	g.cutOff(t.from, t.loss)
	g.queue.setSeq(t.from)
}

func (g *Group) rankLost(v *collectives.Version) *RankLost {
	e := &RankLost{Lost: v.Lost, Epoch: v.Epoch, Why: g.w.why(v.Epoch)}
	for _, r := range e.Lost {
		e.Slots = append(e.Slots, g.slots[r])
	}
	return e
}

// resume goes on after the losses for which gone is true.
func (g *Group) resume(gone func(*RankLost) bool) {
	if len(g.pending) == 0 {
		return
	}
	for _, e := range g.pending {
		if g.opts.KeepMessages && gone(e) {
			g.p2p.Resumed(e.forMessages())
		}
	}
	if g.pending = slices.DeleteFunc(g.pending, gone); len(g.pending) == 0 {
		at := g.place()
		g.p2p.Resume(g.seen.epoch, func() { g.cursor.at.Store(at) })
	}
}

// place is where sends and receives stand after what was taken notice of.
func (g *Group) place() *p2pPlace {
	p := &p2pPlace{epoch: g.seen.epoch, ver: g.last}
	for _, t := range g.news {
		if !p.pass(g, t) {
			break
		}
	}
	return p
}

// report returns w's error to the caller; a loss is reported by that.
func (g *Group) report(w *Work) error {
	if w.err != nil {
		g.w.recorder.Wait()
	}
	if e, ok := w.err.(*RankLost); ok && !g.opts.ManualResume {
		g.resume(func(x *RankLost) bool { return x == e })
	}
	return w.err
}

// idle lets go of the versions that nobody is in any more. It changes nothing that a call would not find by itself: the
// losses stay to be reported. It runs on the loop.
func (g *Group) idle() {
	_, _ = g.cursor.Epoch()
	if g.lock.tryLock() {
		_ = g.notice()
		g.release()
	}
}
