package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/ops"
)

// An operation needs the completion hop because a survivor may lack a part that only a dead rank had. A rank with a small input therefore
// sends all of it to all members, and says so in its call header. Each member retains that input until all have completed the operation,
// and forwards it to a survivor that lacks it (forward.go). The hop is skipped only if every member has sent its whole input. All members
// agree on that, because each reads all headers before it decides.
//
// The staging buffer and the frame hold the same bytes. If the input has a part for each rank, the sender's own part is left out, since
// nobody needs it after the sender's death. A table with the size of each part, in 4 bytes, then follows. Two ranks thus send no more than
// they would with a hop.

// wholeBit is header.whole, in the byte of the phase.
const wholeBit = 1 << 7

// sentWhole returns header.whole of an encoded call header.
func sentWhole(call []byte) bool { return call[3]&wholeBit != 0 }

// sendsWhole reports whether this rank sends its whole input to all members, in a one-shot operation that has remote members. Operations
// with the same result on all ranks do that anyway, and need not say so.
func (ps *paths) sendsWhole(o *Op) bool {
	if o.plan != plan.OneShot || o.Kind == Exchange || o.Kind.sameResultOnAll() || o.rootless() {
		return false
	}
	n, h := int(max(o.h.bytes, o.h.length)), header{kind: o.h.kind, whole: true}
	return n <= ps.cfg.Retain && n+h.tableBytes(ps.size) <= ps.cfg.Shape.maxRetained() && ps.planner(o.Ver, false).SendsWhole(ops.Op(o.Kind), n)
}

// tableBytes returns the size of the table that follows a rank's input, in a group of size ranks.
func (h *header) tableBytes(size int) int {
	if k := Kind(h.kind); h.whole && (k == AllToAll || k == ReduceScatter || k == Scatter) {
		return 4 * size
	}
	return 0
}

// fillWhole copies the input and its table into the staging buffer.
func (sp *stagingPath) fillWhole(o *Op, s *stagingBuffer) {
	me, n, table := sp.cfg.Rank, int(o.h.length), o.h.tableBytes(sp.size)
	at, own := n, 0 // the range of this rank's own part
	if table > 0 && o.gives(me) {
		at, own = o.offs[me], o.InParts[me]
	}
	n -= own
	sp.copier.copyFromUser(s.data[:at], &o.in, 0)
	faultpoint.Hit(faultpoint.PublishMid)
	sp.copier.copyFromUser(s.data[at:n], &o.in, at+own)
	for r := range table / 4 {
		size := 0
		if r != me && o.gives(me) {
			size = o.InParts[r]
		}
		le.PutUint32(s.data[n+4*r:], uint32(size))
	}
	le.PutUint64(s.wholeSize(me), uint64(n+table))
}

// wholeSize returns the word in which the staging buffer's owner has the number of bytes that fillWhole has written. It is the size of the
// owner's own entry in counts, which no peer needs.
func (s *stagingBuffer) wholeSize(owner int) []byte { return s.counts[16*owner+8:] }

// partIn returns a rank's part of the data that a frame with this header carries. ok is false if the table does not match the data.
func (h *header) partIn(data []byte, rank, size int) (_ []byte, ok bool) {
	if h.tableBytes(size) == 0 {
		return data, true
	}
	n := len(data) - h.tableBytes(size)
	if n < 0 {
		return nil, false
	}
	var from, to uint64
	for r := range rank + 1 {
		from, to = to, to+uint64(le.Uint32(data[n+4*r:]))
	}
	if to > uint64(n) {
		return nil, false
	}
	return data[from:to:to], true
}
