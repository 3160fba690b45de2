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

// registry is this process's part in the agreement on a named group's proposal.
//
// Each process has a register for the group, which keeps the first proposal that it is offered. Its event loop answers offers, whatever
// the program is doing. A member visits the registers of all members in rank order. It offers the proposal that it carries, and carries
// on with the one that it finds. It skips a register only if a view change has evicted its process. All members thus pass through every
// survivor's register, and after the first of those they carry the same proposal, whichever ranks die.
//
// That costs one round trip for each member, and a death needs no recovery. A store would die with its host, a leader's successor would
// have to reconstruct what it said, and a view change for each group would involve all ranks.
//
// A replacement's register is empty, so an agreement must not span an admission. No joiner is admitted while a process is in Named, and
// use numbers restart after each admission.
type registry struct {
	proc  *process
	views *viewHistory
	peers *peerTable

	held map[registerKey][]byte // the registers; they belong to the event loop

	mu     sync.Mutex
	offers []*offer // unanswered, oldest first; guarded by mu
}

// registerKey identifies one use of a name. It leaves out the ranks, so that a member that passes different ones detects the mismatch.
type registerKey struct{ id, use uint64 }

type offer struct {
	key      registerKey
	to       int
	found    []byte
	answered chan struct{}
}

// flagFound marks the frame of KindName that answers an offer.
const flagFound = 1

// evictionHeartbeats is how many heartbeat limits it may take to find a late rank and evict it.
const evictionHeartbeats = 5

// agree visits the members' registers, and returns the agreed proposal. If it finds one with different ranks, it returns that
// at once. Carrying it on would let it bypass the registers of its own members.
func (r *registry) agree(ctx context.Context, key registerKey, mine proposal) (proposal, error) {
	p := mine
	var waited stopwatch
	for _, rank := range mine.ranks {
		found, err := r.offer(ctx, key, rank, p.encode(), &waited, mine.opts.Timeout)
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

// offer offers a value to a rank's register, and returns the register's contents, or nil if the rank has no member. A rank that has not
// answered when waited reaches due is reported as late, as in an operation. It may escape eviction, if it is also waiting for us over a link that stays
// full. offer then gives up.
func (r *registry) offer(ctx context.Context, key registerKey, rank int, value []byte, waited *stopwatch, due time.Duration) ([]byte, error) {
	o := &offer{key: key, to: rank, answered: make(chan struct{})}
	r.add(o)
	defer r.answer(func(x *offer) bool { return x == o }, nil)
	end := max(due, waited.read(r.proc.ground.Now())) + evictionHeartbeats*max(r.proc.cfg.HeartbeatLimit, 2*overdueInterval)
	for again := false; !isClosed(o.answered); again = true { // resend, since a link may have been full
		if err := cmp.Or(r.proc.overErr(), ctx.Err()); err != nil {
			return nil, err
		}
		now := waited.read(r.proc.ground.Now())
		if now > end {
			return nil, fmt.Errorf("it is a member, but does not respond: %w", context.DeadlineExceeded)
		}
		late := again && now >= due
		r.proc.agent.Do(func() { r.sendOffer(o, value, late) })
		r.proc.ground.Await(ctx, overdueInterval, o.answered, r.proc.life.ended())
	}
	return o.found, nil
}

// sendOffer sends an offer to the current member of its rank. It runs on the event loop, so the view cannot change meanwhile.
func (r *registry) sendOffer(o *offer, value []byte, late bool) {
	if isClosed(o.answered) {
		return
	}
	ms := r.peers.membersOf([]int{o.to}, r.views.current(), Set{})
	if len(ms) == 0 {
		r.answer(func(x *offer) bool { return x == o }, nil)
		return
	}
	r.send(fault.ID{Slot: o.to, Inc: ms[0].Inc}, o.key, 0, value)
	if late && o.to != r.proc.rank {
		r.proc.agent.Step(o.wait())
	}
}

// wait describes the offer as an edge of the wait-for graph.
func (o *offer) wait() fault.Overdue {
	x := fault.Overdue{Group: o.key.id, Seq: 1}
	x.Missing.Add(o.to)
	return x
}

func (r *registry) send(to fault.ID, key registerKey, flags uint8, value []byte) {
	f := device.Frame{Payload: value}
	f.Kind, f.Flags, f.Group, f.Seq = wire.KindName, flags, key.id, key.use
	f.Length, f.Total = uint32(len(value)), uint64(len(value))
	if to.Slot == r.proc.rank {
		r.onFrame(to, &f)
	} else if p := r.peers.get(to); p != nil {
		_ = p.Send(&f) // offer resends after an error
	}
}

// onFrame handles an offer or its answer. It runs on the event loop.
func (r *registry) onFrame(from fault.ID, f *device.Frame) {
	key := registerKey{f.Group, f.Seq}
	value := append([]byte{}, f.Payload...)
	if f.Flags == flagFound {
		r.answer(func(o *offer) bool { return o.key == key && o.to == from.Slot }, value)
		return
	}
	r.send(from, key, flagFound, r.keepFirst(key, value))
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

// answer completes the offers that match, with found as the register's contents.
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
		r.answer(func(o *offer) bool { return o.to == m.Slot }, nil)
	}
	if len(in.Joined) > 0 {
		maps.DeleteFunc(r.held, func(k registerKey, _ []byte) bool { return k.use < firstUse(in.View.Epoch) })
	}
}
