package pg

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/errs"
)

// proposal is what the first member that makes a named group says of it, for all:
//
//	epoch (8), slot of who says it (2), options (optionsBytes), slots (2 each)
//
// The machine wants one epoch for a group on all members, and those who come later may have seen other views since. Which
// one is the first: register.go.
type proposal struct {
	epoch uint64
	by    int
	opts  Options
	ranks []int
}

// Named makes a group of some of the world's slots that only its members know of: each of them calls it with the same
// arguments, no other rank does. It returns when all active ones have. Options and errors are those of Sub; *RankLost
// (Raise): one of them was lost meanwhile, and no group was made.
//
// It needs no store, and no rank that is not a member. A replacement finds the group of its slot by the name. A name may come
// again after its group was closed on all members: that is another group.
//
// It waits for a growth for which this process has stood in a Boundary: one that was given up is to be repeated first, and none may
// be under way in another goroutine.
func (w *World) Named(ctx context.Context, name string, ranks []int, opts Options) (*Group, error) {
	ranks, opts, err := w.checkSubgroup(ranks, opts)
	if err == nil && !slices.Contains(ranks, w.worldRank) {
		err = &collectives.ErrBadCall{Kind: collectives.AllGather, Why: fmt.Sprintf("new group %q: only members create a named group, and rank %d is not among %v", name, w.worldRank, ranks)}
	}
	if err != nil {
		return nil, err
	}
	mine := proposal{by: w.worldRank, opts: opts, ranks: ranks}
	if g := w.inheritedGroup(name); g != nil {
		w.setLastUse(name, g.nameUse)
		was := proposal{by: w.worldRank, opts: g.opts, ranks: g.worldRanks}
		return g, was.differs(name, &mine)
	}
	if err := w.blockAdmission(ctx, opts.Timeout); err != nil {
		return nil, errs.During(fmt.Sprintf("new group %q", name), err)
	}
	defer w.gate.unblock()
	use := w.nextUse(name)
	mine.epoch = w.epoch()
	first, err := w.agreeOnProposal(ctx, registerKey{w.namedID(name, use, nil), use}, mine)
	if err != nil {
		return nil, errs.During(fmt.Sprintf("new group %q", name), err)
	}
	w.setLastUse(name, use)
	b := groupOrigin{id: w.namedID(name, use, first.ranks), use: use, epoch: first.epoch, since: first.epoch}
	if err := first.differs(name, &mine); err != nil {
		w.abandonGroup(b, first.ranks, err)
		return nil, err
	}
	return w.createNamed(ctx, name, b, &mine)
}

// keepOut waits for the end of a growth for which this process has stood in a Boundary, and holds the next one up.
func (w *World) blockAdmission(ctx context.Context, timeout time.Duration) error {
	w.gate.beginWait()
	defer w.gate.endWait()
	for begin := w.ground.Now(); !w.gate.tryBlock(); w.ground.Await(ctx, time.Millisecond, w.isOver) {
		err := cmp.Or(w.overErr(), ctx.Err())
		if err == nil && w.ground.Now()-begin > timeout {
			err = context.DeadlineExceeded
		}
		if err != nil {
			in := w.Newcomers()
			return fmt.Errorf("waiting for ranks %v to enter at a Boundary: %w", in.Slots(), err)
		}
	}
	return nil
}

// assemble makes the group and waits in it for the others, so that no member ever does anything in a group that another one has
// not made yet.
func (w *World) createNamed(ctx context.Context, name string, b groupOrigin, p *proposal) (*Group, error) {
	what := fmt.Sprintf("new group %q", name)
	for begin := w.ground.Now(); w.epoch() < b.epoch; w.ground.Await(ctx, abortPoll, w.isOver) {
		err := w.overErr()
		if err == nil {
			err = ctx.Err()
		}
		if err == nil && w.ground.Now()-begin > p.opts.Timeout {
			err = fmt.Errorf("rank %d has not learned of epoch %d in %v: %w", w.worldRank, b.epoch, p.opts.Timeout, context.DeadlineExceeded)
		}
		if err != nil {
			w.abandonGroup(b, p.ranks, err)
			return nil, errs.During(what, err)
		}
	}
	w.mu.Lock()
	v := w.views.at(b.epoch)
	ms := w.membersOf(p.ranks, &v, Set{})
	b.createdAt = w.groups.now() + 1
	w.mu.Unlock()
	g, err := w.create(ctx, b, p.ranks, p.opts, ms)
	if err != nil {
		return nil, err
	}
	// The place in the order of creation comes after all that any of them has made, as of Sub.
	in, out := make([]byte, 16), make([]byte, 16*len(p.ranks))
	binary.LittleEndian.PutUint64(in, w.advanceClock(0))
	binary.LittleEndian.PutUint64(in[8:], uint64(p.opts.Timeout))
	if _, err := g.do(ctx, &collectives.Call{Kind: collectives.AllGather, DType: dtype.U8, In: in, Out: out, OutParts: slices.Repeat([]int{16}, len(p.ranks))}); err != nil {
		if w.overErr() == nil { // else the others lose this rank, and keep the group
			_ = g.Close(ctx) // it is of no use to anybody, and the error says why
		}
		if lost := (*RankLost)(nil); errors.As(err, &lost) {
			return nil, w.withEvictionReason(*lost)
		}
		return nil, errs.During(what, err)
	}
	for i := range p.ranks {
		b.createdAt = max(b.createdAt, binary.LittleEndian.Uint64(out[16*i:])+1)
		if t := time.Duration(binary.LittleEndian.Uint64(out[16*i+8:])); t > g.opts.Timeout {
			g.opts.Timeout = t
		}
	}
	w.mu.Lock()
	w.groups.remove(g.id)
	w.groups.add(g, b.createdAt)
	w.mu.Unlock()
	return g, nil
}

// explained gives a loss the reason of the view that dropped the rank: a group that nobody had made by then is cut by a later one.
func (w *World) withEvictionReason(e RankLost) *RankLost {
	w.mu.Lock()
	defer w.mu.Unlock()
	e.Why = w.views.evictionReason(&e)
	return &e
}

// uses is the number of the last group of a name that was made or found here, 0: none.
func (w *World) lastUse(name string) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.groups.lastUse(name)
}

// firstUse is the number of a name's first group after the growth of an epoch: a newcomer cannot know how many there were before.
func firstUse(grown uint64) uint64 { return grown<<32 + 1 }

// nextUse is the number of a name's next group, the same on all its members.
func (w *World) nextUse(name string) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return max(w.groups.lastUse(name)+1, firstUse(max(w.views.lastAdmission(), w.joined.Epoch)))
}

// Given says that Named would find a group which this process was given as a newcomer, and make none.
func (w *World) Given(name string) bool { return w.inheritedGroup(name) != nil }

// given is the oldest group of a name that this process was given as a newcomer and has not asked for yet, or nil.
func (w *World) inheritedGroup(name string) *Group {
	last := w.lastUse(name)
	for _, g := range w.Groups() {
		if g.nameUse > last && g.id == w.namedID(name, g.nameUse, g.worldRanks) {
			return g
		}
	}
	return nil
}

func (w *World) setLastUse(name string, n uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.groups.setLastUse(name, n)
}

// namedID is that of group number n of a name. Groups without a common member do not hear of each other: their slots keep them apart.
func (w *World) namedID(name string, n uint64, ranks []int) uint64 {
	le := binary.LittleEndian
	h := wire.Hash(wire.Hash(n, le.Uint64(w.identity.World[:])), le.Uint64(w.identity.World[8:]))
	for _, c := range []byte(name) {
		h = wire.Hash(h, uint64(c))
	}
	for _, s := range ranks {
		h = wire.Hash(h, 256+uint64(s)) // no byte of a name
	}
	h &^= 1 << 63
	if h <= worldID {
		h += worldID + 1
	}
	return h
}

func (p *proposal) encode() []byte {
	le := binary.LittleEndian
	b := p.opts.encode(le.AppendUint16(le.AppendUint64(nil, p.epoch), uint16(p.by)))
	for _, s := range p.ranks {
		b = le.AppendUint16(b, uint16(s))
	}
	return b
}

func decodeProposal(b []byte) (p proposal, err error) {
	const head = 10 + optionsBytes
	if len(b) < head || (len(b)-head)%2 != 0 {
		return p, fmt.Errorf("cannot decode its reply (%d bytes)", len(b))
	}
	le := binary.LittleEndian
	p.epoch, p.by = le.Uint64(b), int(le.Uint16(b[8:]))
	p.opts.decode(b[10:head])
	for b = b[head:]; len(b) > 0; b = b[2:] {
		p.ranks = append(p.ranks, int(le.Uint16(b)))
	}
	return p, nil
}

// differs is ErrMismatch if two members do not make the same group.
func (p *proposal) differs(name string, o *proposal) error {
	if slices.Equal(p.ranks, o.ranks) && p.opts.shared() == o.opts.shared() {
		return nil
	}
	return fmt.Errorf("%w: group %q: rank %d passed ranks %v and %+v, but rank %d passed %v and %+v: pass the same on all members",
		ErrMismatch, name, p.by, p.ranks, p.opts, o.by, o.ranks, o.opts)
}
