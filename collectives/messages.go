package collectives

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
)

// A step of a schedule sends its values to a remote member in one message, a wire.KindStep frame, and to local members through the staging
// buffer. Large data is either pushed in many such frames (push.go), or read by the receiver (stepread.go). A function that runs a step
// returns the peer that the step must wait for, or nil.

// messageKey identifies a message. It includes everything on which sender and receiver must agree, so a message from a mismatched call is
// never accepted.
type messageKey struct {
	rank, tag, phase              uint64
	epoch, seq, set, call, offset uint64
}

// released is a flag in messageKey.phase. It marks the confirmation of a message, rather than the message itself.
const released = 1 << 8

type message struct {
	*device.Buffer // nil if the bytes were written straight into the output
	total          uint64
	flags          uint8
	landed         bool // the bytes are already in the output, because a receive was posted there (push.go)
}

// key returns the key of the message that a step expects from its peer.
func (r *run) key(l *lane, s *plan.Step) messageKey {
	o := r.o
	return messageKey{uint64(s.Peer), uint64(s.Tag), uint64(r.phase), o.Ver.Epoch, o.Seq, o.Ver.digest, r.digest(l, s), uint64(l.wave * r.piece)}
}

// digest returns the CallDigest for a step's frame. It hashes the call and the rest of the message's key, so the link can match a posted
// receive by the digest alone.
func (r *run) digest(l *lane, s *plan.Step) uint64 {
	o := r.o
	return hashAll(o.h.digest, r.c.cfg.Group, o.Ver.Epoch, o.Seq, uint64(r.phase)<<32|uint64(s.Tag), uint64(l.wave))
}

// hashAll hashes a list of numbers.
func hashAll(values ...uint64) (d uint64) {
	for _, x := range values {
		d = (d ^ x) * 0x9e3779b97f4a7c15
		d ^= d >> 29
	}
	return d
}

// frame returns an empty frame for the peer of a step.
func (r *run) frame(l *lane, s *plan.Step) *device.Frame {
	f := r.c.outbox.frameOf(r.o, wire.KindStep)
	f.Phase, f.Tag, f.Offset = r.phase, s.Tag, uint64(l.wave*r.piece)
	f.Total, f.CallDigest = f.Offset, r.digest(l, s)
	return f
}

// skips reports whether a message of n bytes is not sent at all. That applies only to an empty message, and only after the first wave
// or if its values have the form plan.Rest.
func (r *run) skips(l *lane, s *plan.Step, n int) bool {
	return n == 0 && (l.wave > 0 || r.carries(s, plan.Rest))
}

func (r *run) carries(s *plan.Step, f plan.Form) bool {
	return len(s.Values) > 0 && r.s.Values[s.Values[0]].Form == f
}

func (r *run) send(l *lane, s *plan.Step) *peer {
	c, p := r.c, r.o.Ver.peers[s.Peer]
	n, rest := 0, 0
	for _, v := range s.Values {
		n, rest = n+len(l.values[v].b), rest+l.values[v].rest
	}
	if s.Stage != 0 && p.Arena != nil || r.skips(l, s, n) {
		return nil
	}
	f := r.frame(l, s)
	f.Total += uint64(n + rest)
	switch {
	case !c.inline(r.o, n) && !r.carries(s, plan.Cell):
		if r.describe(l, s, f) != nil {
			return p
		}
	case len(s.Values) == 1:
		val := &l.values[s.Values[0]]
		f.Payload = val.b
		if r.push.on && val.whole != nil {
			f.Loan = &r.push.loan
		}
	default:
		f.Payload = c.outbox.frame(n)[:0]
		for _, v := range s.Values {
			f.Payload = append(f.Payload, l.values[v].b...)
		}
	}
	paced := r.paces(l, s)
	if paced {
		f.Flags |= flagRelease
	}
	var err error
	if f.Loan != nil && r.waves > 1 { // the frames of further waves may follow
		err = c.outbox.sendCorked(p, f)
	} else {
		err = c.outbox.send(p, f)
	}
	if errors.Is(err, device.ErrFull) {
		c.waker.retryWithin(fullWait)
		return p
	}
	if paced {
		r.unconfirmed = append(r.unconfirmed, confirmation{r.key(l, s), l.wave + paceWaves})
	} else if f.Flags&flagRelease != 0 {
		r.unconfirmed = append(r.unconfirmed, confirmation{r.key(l, s), l.wave})
	}
	faultpoint.Hit(faultpoint.PublishMid)
	return nil
}

func (r *run) recv(l *lane, s *plan.Step) (*peer, error) {
	c, o, p := r.c, r.o, r.o.Ver.peers[s.Peer]
	cells := r.carries(s, plan.Cell)
	n, total := r.expectedAll(l, s)
	if r.skips(l, s, n) {
		return nil, nil
	}
	if s.Stage != 0 && p.Arena != nil {
		staging := c.stagingOf(p.area.Load(), o)
		if staging.lanes[l.wave%r.s.Lanes].Load() < progress(l.wave, s.Stage) {
			return p, nil
		}
		l.values[s.Values[0]] = operand{b: r.place(l, staging, s.Values[0])[:n], rest: total - n}
		return nil, nil
	}
	if !c.inline(o, n) {
		r.readAhead(l)
	}
	k := r.key(l, s)
	m, ok := c.inbox.message(k)
	if ok && m.flags&flagExtents != 0 && l.readOf(l.step) == nil {
		if err := r.startRead(l, l.step, m); err != nil {
			return nil, err
		}
	}
	if l.readOf(l.step) != nil {
		if r.finishRead(l) {
			return nil, nil
		}
		return p, nil
	}
	if !ok {
		return p, nil
	}
	if !cells && (m.total != uint64(total) || !m.landed && len(m.Bytes) != n) {
		return nil, c.wrongLength(o, p.Rank, int(m.total), total)
	}
	if m.flags&flagRelease != 0 && !r.confirm(l, s) {
		return p, nil
	}
	if r.push.posted.Has(p.Rank) {
		p.landing.Withdraw(k.call)
	}
	c.inbox.forget(k)
	if m.landed {
		l.values[s.Values[0]] = r.inOutput(l, s.Values[0])
		return nil, nil
	}
	b := m.Bytes
	for _, v := range s.Values {
		size, rest := r.expected(l, v)
		if cells {
			_, _, size = parseCell(b)
			if size == 0 {
				return nil, fmt.Errorf("operation %d: %v: the data that rank %d forwarded is truncated", o.Seq, o.Kind, p.Slot)
			}
			rest = 0
		}
		l.values[v], b = operand{b: b[:size:size], rest: rest}, b[size:]
	}
	l.buffers = append(l.buffers, m.Buffer)
	return nil, nil
}

// inOutput returns where in the output a received value belongs. stored is false if the value cannot be received there directly.
func (r *run) inOutput(l *lane, v int32) operand {
	size, rest := r.expected(l, v)
	val := operand{rest: rest}
	if x := r.s.Values[v]; x.Stored && size > 0 {
		val.b, val.whole = r.o.out.locate(r.blocks[x.Block].at+l.wave*r.piece, size)
	}
	val.stored = len(val.b) == size
	return val
}

// confirmation is an answer that this rank awaits, after it has sent a message with flagRelease.
type confirmation struct {
	messageKey
	due int // the wave that cannot end before the confirmation has arrived
}

// confirm tells the sender that a Recv step has consumed its message. It returns false if the link is full.
func (r *run) confirm(l *lane, s *plan.Step) bool {
	f := r.frame(l, s)
	f.Flags = flagReleased
	if errors.Is(r.c.outbox.send(r.o.Ver.peers[s.Peer], f), device.ErrFull) {
		r.c.waker.retryWithin(fullWait)
		return false
	}
	return true
}

// awaitConfirmations returns a rank whose confirmation the wave still needs, or nil.
func (r *run) awaitConfirmations(l *lane) *peer {
	for i := len(r.unconfirmed) - 1; i >= 0; i-- {
		if r.unconfirmed[i].due != l.wave {
			continue
		}
		k := r.unconfirmed[i].messageKey
		k.phase |= released
		m, ok := r.c.inbox.message(k)
		if !ok {
			return r.o.Ver.peers[k.rank]
		}
		r.c.inbox.forget(k)
		m.Free()
		r.unconfirmed = slices.Delete(r.unconfirmed, i, i+1)
	}
	return nil
}

// expected returns two sizes of a value that a peer sends: its bytes in this wave, and its bytes in all later waves.
func (r *run) expected(l *lane, v int32) (n, rest int) {
	x := r.s.Values[v]
	_, n, rest = r.span(l, x.Form, r.blocks[x.Block].len)
	return n, rest
}

// expectedAll returns the size of a Recv step's message in this wave, and its total size including the later waves. Both are 0 if the
// message consists of cells (plan.Cell), whose sizes only the sender knows.
func (r *run) expectedAll(l *lane, s *plan.Step) (n, total int) {
	if r.carries(s, plan.Cell) {
		return 0, 0
	}
	for _, v := range s.Values {
		size, rest := r.expected(l, v)
		n, total = n+size, total+size+rest
	}
	return n, total
}

// A cell (plan.Cell) is encoded as:
//
//	length of the part (uvarint), then the part if that is at most plan.CellBytes
const maxCellBytes = binary.MaxVarintLen64 + plan.CellBytes

func packCell(dst []byte, in *buffer, at, n int) []byte {
	head := binary.PutUvarint(dst, uint64(n))
	if n > plan.CellBytes {
		n = 0
	}
	in.read(dst[head:head+n], at)
	return dst[:head+n]
}

// parseCell parses the cell at the start of b. size is its encoded length, or 0 if b is truncated.
func parseCell(b []byte) (length uint64, part []byte, size int) {
	length, head := binary.Uvarint(b)
	switch {
	case head > 0 && length > plan.CellBytes:
		return length, nil, head
	case head <= 0 || int(length) > len(b)-head:
		return 0, nil, 0
	}
	return length, b[head:][:length], head + int(length)
}

// progress returns the value that a rank publishes for a lane once a wave has copied the values of a stage into the staging buffer. The
// stage plan.Stages means that the wave has ended.
func progress(wave int, stage uint8) uint64 { return uint64(wave)*plan.Stages + uint64(stage) }

func (r *run) reach(l *lane, stage uint8) {
	r.c.stagingOf(r.c.own, r.o).lanes[l.wave%r.s.Lanes].Store(progress(l.wave, stage))
	r.c.waker.wakeWaiters()
}

func (r *run) place(l *lane, s *stagingBuffer, v int32) []byte {
	return s.data[(l.wave%r.s.Lanes*r.s.Blocks+int(r.s.Values[v].Block))*r.s.Place:][:r.s.Place]
}

// share copies values into the staging buffer for the local members. It waits until all of them have finished the lane's previous wave,
// whose values it overwrites.
func (r *run) share(l *lane, s *plan.Step) *peer {
	c := r.c
	if before := l.wave - r.s.Lanes; before >= 0 {
		for _, p := range r.o.Ver.locals {
			if c.stagingOf(p.area.Load(), r.o).lanes[l.wave%r.s.Lanes].Load() < progress(before, plan.Stages) {
				return p
			}
		}
	}
	for _, v := range s.Values {
		b := l.values[v].b
		c.copier.put(r.place(l, c.stagingOf(c.own, r.o), v)[:len(b)], b)
	}
	r.reach(l, s.Stage)
	return nil
}
