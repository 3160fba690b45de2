package pg

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
)

// How the members of a named group agree on one proposal.
//
// Each process has a register for the group, which keeps the first proposal that it is offered. Its loop answers, wherever its
// program is. A member walks over the registers of all members, lowest slot first: it offers what it carries, and carries on what
// it finds. It passes one by only if a view has dropped its process. So all come through the register of each survivor, and behind
// the first of these there is one proposal, whoever dies when.
//
// A replacement's register is empty, so an agreement must not outlast a growth: nobody enters while a process is in Named, and
// after a growth all count the uses of a name anew.

// registry is this process's part in that.
type registry struct {
	held map[registerKey][]byte // the loop's own

	mu     sync.Mutex
	offers []*offer // that wait for their answer
}

// registerKey is one use of a name. The slots are no part of it: who gives other ones is to find out.
type registerKey struct{ id, use uint64 }

type offer struct {
	key      registerKey
	to       int
	found    []byte
	answered chan struct{}
}

// flagFound marks the frame of KindName that answers an offer.
const flagFound = 1

// blameLimits is how many heartbeat limits it may take to find a late rank and drop it.
const evictionHeartbeats = 5

// walk returns the proposal that counts, or the first one that it finds of other slots. That is not carried on: it would get round
// registers of its own members.
func (w *World) agreeOnProposal(ctx context.Context, key registerKey, mine proposal) (proposal, error) {
	p, due := mine, w.ground.Now()+mine.opts.Timeout
	for _, rank := range mine.ranks {
		found, err := w.offer(ctx, key, rank, p.encode(), due)
		if found != nil {
			p, err = decodeProposal(found)
		}
		if err != nil {
			return p, fmt.Errorf("waiting for rank %d: %w", rank, err)
		}
		if !slices.Equal(p.ranks, mine.ranks) {
			break
		}
	}
	return p, nil
}

// offer returns what a slot's register holds after it, nil if the slot has no member. Who has not answered when it is due is late,
// as for an operation. If no view drops it for that, as it waits for us too over a link that stays full, we give up.
func (w *World) offer(ctx context.Context, key registerKey, rank int, value []byte, due time.Duration) ([]byte, error) {
	r, o := &w.registers, &offer{key: key, to: rank, answered: make(chan struct{})}
	r.add(o)
	defer r.answer(func(x *offer) bool { return x == o }, nil)
	end := max(due, w.ground.Now()) + evictionHeartbeats*max(w.cfg.HeartbeatLimit, 2*overdueInterval)
	for again := false; !isClosed(o.answered); again = true { // again: a link may have had no room
		if err := cmp.Or(w.overErr(), ctx.Err()); err != nil {
			return nil, err
		}
		if w.ground.Now() > end {
			return nil, fmt.Errorf("it is a member, but does not respond: %w", context.DeadlineExceeded)
		}
		late := again && w.ground.Now() >= due
		w.agent.Do(func() { w.sendOffer(o, value, late) })
		w.ground.Await(ctx, overdueInterval, o.answered, w.isOver)
	}
	return o.found, nil
}

// present sends an offer; it runs on the loop, which installs views.
func (w *World) sendOffer(o *offer, value []byte, late bool) {
	if isClosed(o.answered) {
		return
	}
	w.mu.Lock()
	ms := w.membersOf([]int{o.to}, w.views.current(), Set{})
	w.mu.Unlock()
	if len(ms) == 0 {
		w.registers.answer(func(x *offer) bool { return x == o }, nil)
		return
	}
	w.sendName(fault.ID{Slot: o.to, Inc: ms[0].Inc}, o.key, 0, value)
	if late && o.to != w.worldRank {
		w.agent.Step(o.wait())
	}
}

// wait is an offer in the wait-for graph.
func (o *offer) wait() fault.Overdue {
	x := fault.Overdue{Group: o.key.id, Seq: 1}
	x.Missing.Add(o.to)
	return x
}

func (w *World) sendName(to fault.ID, key registerKey, flags uint8, value []byte) {
	f := device.Frame{Payload: value}
	f.Kind, f.Flags, f.Group, f.Seq = wire.KindName, flags, key.id, key.use
	f.Length, f.Total = uint32(len(value)), uint64(len(value))
	if to.Slot == w.worldRank {
		w.onNameFrame(to, &f)
	} else if p := w.peerOf(to); p != nil {
		_ = p.Send(&f) // the offer is made again
	}
}

// nameFrame takes a frame of KindName; it runs on the loop.
func (w *World) onNameFrame(from fault.ID, f *device.Frame) {
	r, key := &w.registers, registerKey{f.Group, f.Seq}
	value := append([]byte{}, f.Payload...)
	if f.Flags == flagFound {
		r.answer(func(o *offer) bool { return o.key == key && o.to == from.Slot }, value)
		return
	}
	w.sendName(from, key, flagFound, r.keepFirst(key, value))
}

// keepFirst stores value in a register if that is empty, and returns the register's contents. It runs on the event loop.
func (r *registry) keepFirst(key registerKey, value []byte) []byte {
	if r.held == nil {
		r.held = map[registerKey][]byte{}
	}
	if r.held[key] == nil {
		r.held[key] = value
	}
	return r.held[key]
}

// add records an offer that awaits its answer.
func (r *registry) add(o *offer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.offers = append(r.offers, o)
}

// answer ends the waiting of some offers.
func (r *registry) answer(which func(*offer) bool, found []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.offers = slices.DeleteFunc(r.offers, func(o *offer) bool {
		if !which(o) {
			return false
		}
		o.found = found
		close(o.answered)
		return true
	})
}

// waiting is the oldest offer without an answer, or nil.
func (r *registry) waiting() *offer {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.offers) == 0 {
		return nil
	}
	return r.offers[0]
}

// install passes the lost by, and forgets what nobody asks for after a growth; it runs on the loop.
func (r *registry) install(in *fault.Install) {
	for _, m := range in.Lost {
		r.answer(func(o *offer) bool { return o.to == m.Slot }, nil)
	}
	if len(in.Joined) > 0 {
		maps.DeleteFunc(r.held, func(k registerKey, _ []byte) bool { return k.use < firstUse(in.View.Epoch) })
	}
}
