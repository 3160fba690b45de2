package pg

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/wire"
)

// registry is this process's part in the agreement on a named group's proposal.
//
// Each process has a register for the group, which its event loop serves, whatever the program is doing. The agreement runs in
// rounds. Each is led by one member's register, in rank order, and takes two round trips:
//
//  1. A member offers its proposal to the leading register. That keeps what it has, or else takes the offer, and returns it.
//  2. The member writes that value to all higher ranks at once. A register takes it, unless it has seen a later round.
//
// If all have taken it or have been evicted, and the leader is still a member, the value is agreed. Every later leader then has
// it in its register. Otherwise the leader has been evicted, and the next round follows.
//
// A death therefore needs no recovery. A store would die with its host, and a view change for each group would involve all ranks.
//
// A replacement's register is empty, so an agreement must not span an admission. No joiner is admitted while a process is in Named, and
// use numbers restart after each admission.
type registry struct {
	proc  *process
	views *viewHistory
	peers *peerTable

	retry func() // has flush called soon

	// These belong to the event loop.
	held   map[registerKey]register
	unsent []unsentFrame // offers and answers that a link has refused. A link loses nothing that it has accepted

	mu     sync.Mutex
	offers []*offer // unanswered, oldest first; guarded by mu
}

type unsentFrame struct {
	to    fault.ID
	frame device.Frame
}

// registerKey identifies one use of a name. It leaves out the ranks, so that a member that passes different ones detects the mismatch.
type registerKey struct{ id, use uint64 }

// register is an encoded proposal, and the last round in which it was offered. A round's number is the rank that leads it.
type register struct {
	value []byte
	round int
}

// offer is a value on its way to some registers. registry.mu guards the fields from pending on.
type offer struct {
	key registerKey
	register
	answered chan struct{} // closed when pending is empty

	pending   Set
	found     []byte // the last answer that differs from value, or else value
	overtaken bool   // a register has seen a later round
}

// The flags of a frame of KindName. Its Tag is the round of the offer.
const (
	flagFound     = 1 << iota // it answers an offer
	flagOvertaken             // the register has seen a later round
)

// evictionHeartbeats is how many heartbeat limits it may take to find a late rank and evict it.
const evictionHeartbeats = 5

// agree returns the agreed proposal. If it finds one with different ranks, it returns that at once.
func (r *registry) agree(ctx context.Context, key registerKey, mine proposal) (proposal, error) {
	var waited stopwatch
	p := mine
	for i, leader := range mine.ranks {
		agreed := true
		for _, to := range [][]int{{leader}, mine.ranks[i+1:]} {
			if !r.isMember(leader) {
				break
			}
			o, err := r.offer(ctx, key, to, register{p.encode(), leader}, &waited, mine.opts.Timeout)
			if err == nil {
				p, err = decodeProposal(o.found)
			}
			if err != nil || !slices.Equal(p.ranks, mine.ranks) {
				return p, err
			}
			agreed = agreed && !o.overtaken
		}
		if agreed && r.isMember(leader) {
			return p, nil
		}
	}
	return p, cmp.Or(r.proc.overErr(), errors.New("all its ranks have been evicted"))
}

func (r *registry) isMember(rank int) bool {
	return slices.ContainsFunc(r.views.current().Members, func(m fault.Member) bool { return m.Slot == rank })
}

// offer offers a value to the registers of some ranks, and waits until each has answered or has no member. A rank that has not
// answered when waited reaches due is reported as late, as in an operation. It may escape eviction, if it is also waiting for us
// over a link that stays full. offer then gives up.
func (r *registry) offer(ctx context.Context, key registerKey, to []int, x register, waited *stopwatch, due time.Duration) (*offer, error) {
	o := &offer{key: key, register: x, answered: make(chan struct{}), pending: slots.Of(to...), found: x.value}
	if len(to) == 0 {
		return o, nil
	}
	r.add(o)
	defer r.update(func(other *offer) {
		if other == o {
			o.pending = Set{}
		}
	})
	end := max(due, waited.read(r.proc.ground.Now())) + evictionHeartbeats*max(r.proc.cfg.HeartbeatLimit, 2*overdueInterval)
	var reportedAt time.Duration
	for again := false; !isClosed(o.answered); again = true {
		err, now := cmp.Or(r.proc.overErr(), ctx.Err()), waited.read(r.proc.ground.Now())
		if err == nil && now > end {
			err = fmt.Errorf("it is a member, but does not respond: %w", context.DeadlineExceeded)
		}
		if err != nil {
			return nil, fmt.Errorf("waiting for %s: %w", slots.Ranks(r.wait(o).Missing.Slots()), err)
		}
		if !again {
			r.proc.agent.Do(func() { r.sendOffer(o) })
		} else if now >= due && r.proc.overduePause(now-due) <= now-reportedAt {
			reportedAt = now
			r.proc.agent.Do(func() { r.reportLate(o) })
		}
		r.proc.ground.Await(ctx, overdueInterval, o.answered, r.proc.life.ended())
	}
	return o, nil
}

// sendOffer sends an offer to the current members of its ranks. It runs on the event loop, so the view cannot change meanwhile.
func (r *registry) sendOffer(o *offer) {
	vacant := r.wait(o).Missing
	for _, m := range r.views.current().Members {
		if vacant.Has(m.Slot) {
			vacant.Del(m.Slot)
			r.send(m.ID, o.key, 0, o.register)
		}
	}
	r.update(func(o *offer) { o.pending = o.pending.Minus(vacant) })
}

func (r *registry) reportLate(o *offer) {
	if x := r.wait(o); !x.Missing.Empty() {
		r.proc.agent.Step(x)
	}
}

// wait describes an offer as edges of the wait-for graph.
func (r *registry) wait(o *offer) fault.Overdue {
	r.mu.Lock()
	defer r.mu.Unlock()
	return fault.Overdue{Group: o.key.id, Seq: 1, Missing: o.pending}
}

func (r *registry) send(to fault.ID, key registerKey, flags uint8, x register) {
	f := device.Frame{Payload: x.value}
	f.Kind, f.Flags, f.Group, f.Seq, f.Tag = wire.KindName, flags, key.id, key.use, uint32(x.round)
	f.Length, f.Total = uint32(len(x.value)), uint64(len(x.value))
	if to.Slot == r.proc.rank {
		r.onFrame(to, &f)
	} else {
		r.deliver(to, &f)
	}
}

// deliver sends a frame now or later, unless its receiver has been evicted.
func (r *registry) deliver(to fault.ID, f *device.Frame) {
	p := r.peers.get(to)
	if p != nil && !errors.Is(p.Send(f), device.ErrFull) {
		return
	}
	if r.has(to) {
		r.unsent = append(r.unsent, unsentFrame{to, *f})
		r.retry()
	}
}

func (r *registry) has(id fault.ID) bool {
	return slices.ContainsFunc(r.views.current().Members, func(m fault.Member) bool { return m.ID == id })
}

// flush tries the unsent frames again. It runs on the event loop.
func (r *registry) flush() {
	frames := r.unsent
	r.unsent = nil
	for i := range frames {
		r.deliver(frames[i].to, &frames[i].frame)
	}
}

// onFrame handles an offer or its answer. It runs on the event loop.
func (r *registry) onFrame(from fault.ID, f *device.Frame) {
	key, x := registerKey{f.Group, f.Seq}, register{append([]byte{}, f.Payload...), int(f.Tag)}
	if f.Flags&flagFound == 0 {
		held, flags := r.write(key, x), uint8(flagFound)
		if held.round > x.round {
			flags |= flagOvertaken
		}
		r.send(from, key, flags, register{held.value, x.round})
		return
	}
	r.update(func(o *offer) {
		if o.key != key || o.round != x.round || !o.pending.Has(from.Slot) {
			return
		}
		o.pending.Del(from.Slot)
		o.overtaken = o.overtaken || f.Flags&flagOvertaken != 0
		if sameRanks(o.found, o.value) && !bytes.Equal(x.value, o.value) {
			o.found = x.value
		}
	})
}

// write offers x to this process's register, and returns its contents. A proposal with other ranks stays, so that the
// member that offers x learns of the mismatch. It runs on the event loop.
func (r *registry) write(key registerKey, x register) register {
	if r.held == nil {
		r.held = map[registerKey]register{}
	}
	held, ok := r.held[key]
	switch {
	case !ok:
		held = x
	case x.round <= held.round || !sameRanks(x.value, held.value):
	case x.round == r.proc.rank:
		held.round = x.round
	default:
		held = x
	}
	r.held[key] = held
	return held
}

// add records an offer that awaits its answers.
func (r *registry) add(o *offer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.offers = append(r.offers, o)
}

// update calls change for each unanswered offer, and completes those that await no rank any more.
func (r *registry) update(change func(*offer)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.offers = slices.DeleteFunc(r.offers, func(o *offer) bool {
		change(o)
		if o.pending.Empty() {
			close(o.answered)
		}
		return o.pending.Empty()
	})
}

// waiting returns the oldest unanswered offer, or nil.
func (r *registry) waiting() *offer {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.offers) == 0 {
		return nil
	}
	return r.offers[0]
}

// install ends the offers to lost ranks. After an admission it also deletes the registers of earlier use numbers. It runs on the event
// loop.
func (r *registry) install(in *fault.Install) {
	for _, m := range in.Lost {
		r.update(func(o *offer) { o.pending.Del(m.Slot) })
	}
	if len(in.Joined) > 0 {
		maps.DeleteFunc(r.held, func(k registerKey, _ register) bool { return k.use < firstUse(in.View.Epoch) })
	}
}
