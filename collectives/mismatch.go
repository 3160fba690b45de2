package collectives

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/dtype"
)

// disagreement is the error of a Mismatch between this rank's call and that of one peer.
type disagreement struct {
	error
	peer int // a world rank
}

// wrongCall returns the error for a peer whose call has another digest than this rank's.
func (c *common) wrongCall(o *Op, p *peer, theirs header) error {
	err := fmt.Errorf("operation %d: %s", o.Seq, o.h.differs(&theirs, c.cfg.Slots[c.cfg.Rank], p.Slot))
	return disagreement{err, p.Slot}
}

// DiffersFrom returns the world rank whose call differs from this rank's, after Step has returned Mismatch. It
// returns this rank's own if the error names no other call, as when Take has rejected its data.
func (c *Comm) DiffersFrom(o *Op) int {
	if d, ok := errors.AsType[disagreement](o.Err); ok {
		return d.peer
	}
	return c.cfg.Slots[c.cfg.Rank]
}

// Called describes the call that this rank has published for an operation of the current version. Calls that
// must match have equal digests. text is empty if there is no such call. The event loop may call it.
func (c *Comm) Called(seq uint64, phase uint8) (text string, digest uint64) {
	h, ok := c.ownHeader(seq, phase)
	if !ok {
		return "", 0
	}
	return h.describe(), h.digest
}

// ownHeader reads the call header that this rank has published for an operation of the current version.
func (c *common) ownHeader(seq uint64, phase uint8) (h header, ok bool) {
	s, stamp := &c.own.staging[c.stagingIndex(seq, phase)], stampOf(c.cur.Load().Epoch, seq)
	if s.pub.Load()>>stampShift != stamp {
		return h, false
	}
	h.get(s.call)
	return h, host.Recheck(s.pub)>>stampShift == stamp
}

// describe names a call and the arguments by which a programmer can find it.
func (h *header) describe() string {
	kind := Kind(h.kind)
	switch kind {
	case Barrier:
		return kind.String()
	case Exchange:
		return "a dispatch or combine"
	case AllToAll:
		return fmt.Sprintf("%v(%v)", kind, dtype.DType(h.dt))
	}
	args := fmt.Sprintf("%d bytes of %v", h.bytes, dtype.DType(h.dt))
	if kind.reduces() {
		args += fmt.Sprintf(", %v", dtype.ReduceOp(h.red))
	}
	if kind.rooted() {
		args += fmt.Sprintf(", root %d", h.root)
	}
	return fmt.Sprintf("%v(%s)", kind, args)
}
