package rma

import (
	"runtime/debug"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/region"
)

// stepBytes is the maximum payload of one step. It is small enough to stay in the CPU cache between the checksum and the copy, and to hold
// locks only briefly.
const stepBytes = 256 << 10

// buffers is a list of byte slices that is consumed from the front. Its storage is reused.
type buffers struct {
	all   [][]byte
	first int
}

func (l *buffers) reset() {
	clear(l.all)
	l.all, l.first = l.all[:0], 0
}

func (l *buffers) add(b []byte)   { l.all = append(l.all, b) }
func (l *buffers) rest() [][]byte { return l.all[l.first:] }
func (l *buffers) empty() bool    { return l.first == len(l.all) }

// next removes and returns at most n bytes that are contiguous.
func (l *buffers) next(n int) []byte {
	b := l.all[l.first]
	if n < len(b) {
		l.all[l.first] = b[n:]
		return b[:n]
	}
	l.first++
	return b
}

// sender writes one message at a time, in non-blocking steps.
type sender struct {
	pipe     pipe
	checksum bool

	payload buffers // the payload that has not been checksummed yet
	ready   buffers // the bytes that are checksummed and not sent yet
	head    []byte
	crc     uint32
	trailer [trailerBytes]byte
}

// start begins a message. The caller then adds its payload, if it has one.
func (s *sender) start(head []byte) {
	s.payload.reset()
	s.ready.reset()
	s.head, s.crc = head, 0
}

func (s *sender) done() bool { return s.head == nil && s.payload.empty() && s.ready.empty() }

// step makes one attempt to send. It touches the payload's memory.
func (s *sender) step() (moved bool, err error) {
	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
	if s.ready.empty() {
		s.prepare()
	}
	n, err := s.pipe.trySend(s.ready.rest())
	for left := n; left > 0; {
		left -= len(s.ready.next(left))
	}
	return n > 0, err
}

func (s *sender) prepare() {
	s.ready.reset()
	if s.head != nil {
		s.ready.add(s.head)
		s.head = nil
	}
	for room := stepBytes; room > 0 && !s.payload.empty(); {
		b := s.payload.next(room)
		room -= len(b)
		if s.checksum {
			s.crc = wire.Checksum(s.crc, b)
		}
		s.ready.add(b)
		if s.payload.empty() {
			le.PutUint32(s.trailer[:], s.crc)
			s.ready.add(s.trailer[:])
		}
	}
}

// receiveBuffer is the size of a receiver's buffer, which holds the largest request, or a small one with its payload.
const receiveBuffer = 12 << 10

// receiver reads messages in non-blocking steps: headers through its buffer, and payloads straight into their destination.
type receiver struct {
	pipe     pipe
	checksum bool

	payload buffers // where the missing bytes of the payload go
	missing int
	crc     uint32

	buf        [receiveBuffer]byte
	start, end int // the unread part of buf
	v          [][]byte
}

// peek returns the next n bytes, or nil if the caller must wait for them.
func (r *receiver) peek(n int) ([]byte, error) {
	for r.end-r.start < n {
		r.start, r.end = 0, copy(r.buf[:], r.buf[r.start:r.end])
		r.v = append(r.v[:0], r.buf[r.end:])
		k, err := r.pipe.tryRecv(r.v)
		r.end += k
		if k == 0 || err != nil {
			return nil, err
		}
	}
	return r.buf[r.start : r.start+n], nil
}

func (r *receiver) consume(n int) { r.start += n }
func (r *receiver) idle() bool    { return r.start == r.end }

// expect begins a payload of n bytes. The caller then adds its destinations, unless it skips it.
func (r *receiver) expect(n int) {
	r.payload.reset()
	r.missing, r.crc = n, 0
}

// step makes one attempt to receive more of the payload. It touches the destinations.
func (r *receiver) step() (moved bool, err error) {
	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
	if !r.idle() {
		for r.missing > 0 && !r.idle() {
			b := r.payload.next(r.end - r.start)
			r.consume(copy(b, r.buf[r.start:r.end]))
			r.landed(b)
		}
		return true, nil
	}
	r.v = r.v[:0]
	room := stepBytes
	for _, b := range r.payload.rest() {
		r.v = append(r.v, b[:min(len(b), room)])
		if len(b) >= room {
			break
		}
		room -= len(b)
	}
	if r.missing <= stepBytes { // read the trailer and the next header in the same call
		r.v = append(r.v, r.buf[:requestBytes+trailerBytes+entryBytes])
	}
	n, err := r.pipe.tryRecv(r.v)
	clear(r.v)
	moved = n > 0
	for n > 0 && r.missing > 0 {
		b := r.payload.next(n)
		n -= len(b)
		r.landed(b)
	}
	r.start, r.end = 0, n
	return moved, err
}

func (r *receiver) landed(b []byte) {
	r.missing -= len(b)
	if r.checksum {
		r.crc = wire.Checksum(r.crc, b)
	}
}

// skip is like step, but discards the payload.
func (r *receiver) skip() (moved bool, err error) {
	if b, err := r.peek(1); b == nil {
		return false, err
	}
	n := min(r.missing, r.end-r.start)
	r.consume(n)
	r.missing -= n
	return true, nil
}

// finish reads the trailer of a payload. done is false if the caller must wait for it.
func (r *receiver) finish() (done, intact bool, err error) {
	b, err := r.peek(trailerBytes)
	if b == nil {
		return false, false, err
	}
	r.consume(trailerBytes)
	r.payload.reset()
	return true, le.Uint32(b) == r.crc, nil
}
