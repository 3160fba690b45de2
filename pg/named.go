package pg

import (
	"bytes"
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

// proposal is one member's description of a named group. It is encoded as:
//
//	epoch (8), proposer's rank (2), options (optionsBytes), ranks (2 each)
//
// The members create the group at different times, and may have seen different views by then, but must all date it from one epoch. They
// therefore agree on one proposal (see registry).
type proposal struct {
	epoch uint64
	by    int
	opts  Options
	ranks []int
}

// Named creates a group of the given world ranks. Only its members call Named, all with the same arguments, and it returns when all active
// ones have. Options and errors are as for Sub. In Raise mode, a *RankLost means that a member was lost meanwhile, and that no group was
// created.
//
// It involves no store and no other rank. A replacement finds its rank's group by calling Named with the same name. After all members have
// closed the group, the name may be used again for a new one.
//
// Named cannot run during an admission. If this process has entered a Boundary for one, Named waits until that admission has ended. So
// repeat a cancelled Boundary before calling Named, and do not call Named while another goroutine is in a Boundary.
func (w *World) Named(ctx context.Context, name string, ranks []int, opts Options) (*Group, error) {
	defer w.proc.reportOver()
	w.proc.interrupted.carryOn(ctx)
	ranks, opts, err := w.checkSubgroup(ranks, opts)
	if err == nil && !slices.Contains(ranks, w.proc.rank) {
		err = &collectives.ErrBadCall{Kind: collectives.AllGather, Why: fmt.Sprintf("new group %q: only members create a named group, and rank %d is not among %v", name, w.proc.rank, ranks)}
	}
	if err != nil {
		return nil, err
	}
	mine := proposal{by: w.proc.rank, opts: opts, ranks: ranks}
	if g := w.inheritedGroup(name); g != nil {
		w.groups.setLastUse(name, g.nameUse)
		was := proposal{by: w.proc.rank, opts: g.opts, ranks: g.worldRanks}
		return g, was.differs(name, &mine)
	}
	if err := w.blockAdmission(ctx, opts.Timeout); err != nil {
		return nil, errs.During(fmt.Sprintf("new group %q", name), err)
	}
	defer w.gate.unblock()
	use := w.nextUse(name)
	mine.epoch = w.views.epoch()
	first, err := w.registers.agree(ctx, registerKey{w.namedID(name, use, nil), use}, mine)
	if err != nil {
		return nil, errs.During(fmt.Sprintf("new group %q", name), err)
	}
	w.groups.setLastUse(name, use)
	b := groupOrigin{id: w.namedID(name, use, first.ranks), use: use, epoch: first.epoch, since: first.epoch}
	if err := first.differs(name, &mine); err != nil {
		w.router.abandon(b, first.ranks, err)
		return nil, err
	}
	return w.createNamed(ctx, name, b, &mine)
}

// blockAdmission prevents admissions until gate.unblock is called. If this process has already reported that it is ready for one,
// blockAdmission first waits for that admission to end.
func (w *World) blockAdmission(ctx context.Context, timeout time.Duration) error {
	w.gate.beginWait()
	defer w.gate.endWait()
	for begin := w.proc.ground.Now(); !w.gate.tryBlock(); w.proc.ground.Await(ctx, time.Millisecond, w.proc.life.ended()) {
		err := cmp.Or(w.proc.overErr(), ctx.Err())
		if err == nil && w.proc.ground.Now()-begin > timeout {
			err = context.DeadlineExceeded
		}
		if err != nil {
			in := w.Newcomers()
			return fmt.Errorf("waiting for ranks %v to enter at a Boundary: %w", in.Slots(), err)
		}
	}
	return nil
}

// createNamed creates the group and waits in it for the other members, so that none of them uses it before all have created it.
func (w *World) createNamed(ctx context.Context, name string, b groupOrigin, p *proposal) (*Group, error) {
	what := fmt.Sprintf("new group %q", name)
	for begin := w.proc.ground.Now(); w.views.epoch() < b.epoch; w.proc.ground.Await(ctx, abortPoll, w.proc.life.ended()) {
		err := w.proc.overErr()
		if err == nil {
			err = ctx.Err()
		}
		if err == nil && w.proc.ground.Now()-begin > p.opts.Timeout {
			err = fmt.Errorf("rank %d has not learned of epoch %d in %v: %w", w.proc.rank, b.epoch, p.opts.Timeout, context.DeadlineExceeded)
		}
		if err != nil {
			w.abandonGroup(ctx, b, p.ranks, err)
			return nil, errs.During(what, err)
		}
	}
	v := w.views.at(b.epoch)
	ms := w.peers.membersOf(p.ranks, &v, Set{})
	b.createdAt = w.groups.advanceClock(0) + 1
	g, err := w.create(ctx, b, p.ranks, p.opts, ms)
	if err != nil {
		return nil, err
	}
	// As in Sub, the group's creation time follows the clocks of all members, and the largest timeout applies.
	in, out := make([]byte, 16), make([]byte, 16*len(p.ranks))
	binary.LittleEndian.PutUint64(in, w.groups.advanceClock(0))
	binary.LittleEndian.PutUint64(in[8:], uint64(p.opts.Timeout))
	if _, err := g.do(ctx, &collectives.Call{Kind: collectives.AllGather, DType: dtype.U8, In: in, Out: out, OutParts: slices.Repeat([]int{16}, len(p.ranks))}); err != nil {
		if w.proc.overErr() == nil { // if the world has ended here, the other members just lose this rank and keep the group
			_ = g.Close(ctx) // the group is unusable anyway, and err tells why
		}
		if lost := (*RankLost)(nil); errors.As(err, &lost) {
			return nil, w.views.withEvictionReason(*lost)
		}
		return nil, errs.During(what, err)
	}
	for i := range p.ranks {
		b.createdAt = max(b.createdAt, binary.LittleEndian.Uint64(out[16*i:])+1)
		if t := time.Duration(binary.LittleEndian.Uint64(out[16*i+8:])); t > g.opts.Timeout {
			g.opts.Timeout = t
		}
	}
	w.groups.add(g, b.createdAt)
	return g, nil
}

// firstUse returns the use number of a name's first group after the admission in the epoch grown. A name can be used for several groups,
// one after the other, and the use number tells them apart. The numbering restarts at each admission, because a joiner cannot know how
// often the name was used before.
func firstUse(grown uint64) uint64 { return grown<<32 + 1 }

// nextUse returns the use number of a name's next group. It is equal on all of the group's members.
func (w *World) nextUse(name string) uint64 {
	return max(w.groups.lastUse(name)+1, firstUse(max(w.views.lastAdmission(), w.joined.Epoch)))
}

// Given reports whether Named would return a group that this process inherited as a joiner, instead of creating one.
func (w *World) Given(name string) bool { return w.inheritedGroup(name) != nil }

// inheritedGroup returns the oldest group of a name that this process inherited as a joiner and Named has not returned yet, or nil.
func (w *World) inheritedGroup(name string) *Group {
	last := w.groups.lastUse(name)
	for _, g := range w.Groups() {
		if g.nameUse > last && g.id == w.namedID(name, g.nameUse, g.worldRanks) {
			return g
		}
	}
	return nil
}

// namedID returns the ID for use n of a name. It includes the ranks, because disjoint groups may use the same name without knowing of
// each other.
func (w *World) namedID(name string, n uint64, ranks []int) uint64 {
	le := binary.LittleEndian
	h := wire.Hash(wire.Hash(n, le.Uint64(w.proc.identity.World[:])), le.Uint64(w.proc.identity.World[8:]))
	for _, c := range []byte(name) {
		h = wire.Hash(h, uint64(c))
	}
	for _, s := range ranks {
		h = wire.Hash(h, 256+uint64(s)) // the offset keeps a rank from hashing like a byte of the name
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

// proposalHead is the size of an encoded proposal without its ranks.
const proposalHead = 10 + optionsBytes

// sameRanks reports whether two encoded proposals have the same ranks.
func sameRanks(a, b []byte) bool {
	return bytes.Equal(a[min(len(a), proposalHead):], b[min(len(b), proposalHead):])
}

func decodeProposal(b []byte) (p proposal, err error) {
	const head = proposalHead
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

// differs returns ErrMismatch if two proposals have different ranks or options.
func (p *proposal) differs(name string, o *proposal) error {
	if slices.Equal(p.ranks, o.ranks) && p.opts.shared() == o.opts.shared() {
		return nil
	}
	return fmt.Errorf("%w: group %q: rank %d passed ranks %v and %+v, but rank %d passed %v and %+v: pass the same on all members",
		ErrMismatch, name, p.by, p.ranks, p.opts, o.by, o.ranks, o.opts)
}
