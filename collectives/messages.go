package collectives

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/faultpoint"
	"github.com/serry-project/serry/internal/wire"
)

// How the values of a schedule get from one rank to another: in a frame of wire.KindStep, one after the other, by a read (bulk.go), or
// through the slot.
// A step that has to wait returns for whom.

// messageKey names a message. It has all that sender and receiver must agree on, so that one of another call is never taken.
type messageKey struct {
	rank, tag, phase                uint64
	version, seq, set, call, offset uint64
}

// released is set in the phase of a key that names the confirmation of a message.
const released = 1 << 8

type message struct {
	*device.Buffer
	total uint64
	flags uint8
}

// key names the message that the peer of a step sends.
func (r *run) key(l *lane, s *plan.Step) messageKey {
	o := r.o
	return messageKey{uint64(s.Peer), uint64(s.Tag), uint64(r.phase), o.Ver.Epoch, o.Seq, o.Ver.digest, o.h.digest, uint64(l.wave * r.piece)}
}

// frame is an empty frame for the peer of a step.
func (r *run) frame(l *lane, s *plan.Step) *device.Frame {
	f := r.c.outbox.frameOf(r.o, wire.KindStep)
	f.Phase, f.Tag, f.Offset = r.phase, s.Tag, uint64(l.wave*r.piece)
	f.Total = f.Offset
	return f
}

// skips says that a message of n bytes is left out.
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
	switch f.Total += uint64(n + rest); {
	case !c.inline(r.o, n) && !r.carries(s, plan.Cell):
		if r.describe(l, s, f) != nil {
			return p
		}
	case len(s.Values) == 1:
		f.Payload = l.values[s.Values[0]].b
	default:
		f.Payload = c.outbox.frame(n)[:0]
		for _, v := range s.Values {
			f.Payload = append(f.Payload, l.values[v].b...)
		}
	}
	if errors.Is(c.outbox.send(p, f), device.ErrFull) {
		c.waker.again(fullWait)
		return p
	}
	if f.Flags&flagRelease != 0 {
		l.unconfirmed = append(l.unconfirmed, s)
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
		slot := c.slot(p.area.Load(), o)
		if slot.lanes[l.wave%r.s.Lanes].Load() < progress(l.wave, s.Stage) {
			return p, nil
		}
		l.values[s.Values[0]] = operand{b: r.place(l, slot, s.Values[0])[:n], rest: total - n}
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
		if r.finishRead(l, s) {
			return nil, nil
		}
		return p, nil
	}
	if !ok {
		return p, nil
	}
	b := m.Bytes
	if !cells && (m.total != uint64(total) || len(b) != n) {
		return nil, c.wrongLength(o, p.Rank, int(m.total), total)
	}
	for _, v := range s.Values {
		size, rest := r.expected(l, v)
		if cells {
			if _, _, size = parseCell(b); size == 0 {
				return nil, fmt.Errorf("operation %d: %v: the data that rank %d forwarded is truncated", o.Seq, o.Kind, p.Slot)
			}
			rest = 0
		}
		l.values[v], b = operand{b: b[:size:size], rest: rest}, b[size:]
	}
	c.inbox.forget(k)
	l.buffers = append(l.buffers, m.Buffer)
	return nil, nil
}

// expected is the bytes of a value that another rank gives, in this wave and in the later ones.
func (r *run) expected(l *lane, v int32) (n, rest int) {
	x := r.s.Values[v]
	_, n, rest = r.span(l, x.Form, r.blocks[x.Block].len)
	return n, rest
}

// expectedAll is the bytes of the message of a Recv step, and their sum with those of the later waves. It is 0 for cells.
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

// A cell (plan.Cell):
//
//	length of the part (uvarint), then the part if that is at most plan.CellBytes
const mostCell = binary.MaxVarintLen64 + plan.CellBytes

func packCell(dst []byte, in *buffer, at, n int) []byte {
	head := binary.PutUvarint(dst, uint64(n))
	if n > plan.CellBytes {
		n = 0
	}
	in.read(dst[head:head+n], at)
	return dst[:head+n]
}

// parseCell reads the cell at the beginning of b, which takes size bytes; 0: there is none.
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

// progress is what the word of a lane says when a wave has shared a stage; plan.Stages: when it is over.
func progress(wave int, stage uint8) uint64 { return uint64(wave)*plan.Stages + uint64(stage) }

func (r *run) reach(l *lane, stage uint8) {
	r.c.slot(r.c.own, r.o).lanes[l.wave%r.s.Lanes].Store(progress(l.wave, stage))
	r.c.waker.nudge()
}

func (r *run) place(l *lane, s *slotMem, v int32) []byte {
	return s.data[(l.wave%r.s.Lanes*r.s.Blocks+int(r.s.Values[v].Block))*r.s.Place:][:r.s.Place]
}

// share puts values into the slot, when all of the host are through with the wave that had the lane before.
func (r *run) share(l *lane, s *plan.Step) *peer {
	c := r.c
	if before := l.wave - r.s.Lanes; before >= 0 {
		for _, p := range r.o.Ver.locals {
			if c.slot(p.area.Load(), r.o).lanes[l.wave%r.s.Lanes].Load() < progress(before, plan.Stages) {
				return p
			}
		}
	}
	for _, v := range s.Values {
		b := l.values[v].b
		c.copier.put(r.place(l, c.slot(c.own, r.o), v)[:len(b)], b)
	}
	r.reach(l, s.Stage)
	return nil
}
