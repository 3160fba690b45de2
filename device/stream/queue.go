package stream

import (
	"sync"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

const (
	smallChunk = 64 << 10
	maxInline  = 16 << 10 // a larger payload lies apart from its header, on both sides
)

// chunk is a run of whole encoded frames, as they go to the kernel: buf, then tail.
type chunk struct {
	buf         []byte         // len: filled
	tail        []byte         // the payload of the last frame, if that is large
	loan        *device.Loan   // whose tail is,
	own         *device.Buffer // or where it lies
	lasting     bool           // the loan was when it was lent
	pinned      bool           // the connection was given the lender's pages
	first, last uint64         // link sequences
}

var (
	smallChunks  = sync.Pool{New: func() any { return &chunk{buf: make([]byte, 0, smallChunk)} }}
	headerChunks = sync.Pool{New: func() any { return &chunk{buf: make([]byte, 0, wire.Size)} }}
)

func (c *chunk) size() int { return len(c.buf) + len(c.tail) }

// keep replaces the sender's memory by a copy.
func (c *chunk) keep() {
	c.own = device.NewBuffer(len(c.tail))
	copy(c.own.Bytes, c.tail)
	c.tail, c.loan, c.lasting, c.pinned = c.own.Bytes, nil, false, false
}

func (c *chunk) empty() {
	if c.own != nil {
		c.own.Free()
	}
	*c = chunk{buf: c.buf[:0], last: c.last}
}

func (c *chunk) free() {
	if c.empty(); cap(c.buf) == smallChunk {
		smallChunks.Put(c)
	} else {
		headerChunks.Put(c)
	}
}

// queue holds the frames that the peer has not acknowledged, in order: those before (at, off) were written to the
// current connection, the rest waits.
type queue struct {
	inline   int // Options.Inline
	chunks   []*chunk
	at, off  int
	seq      uint64 // of the last frame put in
	acked    uint64 // by the peer
	total    int64  // bytes that were ever put in
	retained int    // bytes in chunks
	unsent   int    // bytes behind (at, off)
}

// add encodes a frame behind the others and gives it the next sequence. A large payload is not copied: it is the chunk's tail.
func (q *queue) add(h *wire.Header, payload []byte, sum bool) *chunk {
	inline, tail, pool := payload, []byte(nil), &smallChunks
	if len(payload) > q.inline {
		inline, tail, pool = nil, payload, &headerChunks
	}
	n := wire.Size + len(inline)
	k := len(q.chunks)
	if k == 0 || q.chunks[k-1].tail != nil || cap(q.chunks[k-1].buf)-len(q.chunks[k-1].buf) < n {
		q.chunks = append(q.chunks, pool.Get().(*chunk))
		k++
	}
	c := q.chunks[k-1]
	q.seq++
	h.LinkSeq = q.seq
	if len(c.buf) == 0 {
		c.first = q.seq
	}
	c.last = q.seq
	at := len(c.buf)
	c.buf, c.tail = c.buf[:at+n], tail
	copy(c.buf[at+wire.Size:], inline)
	h.Put(c.buf[at:], payload, sum)
	q.total += int64(n + len(tail))
	q.retained += n + len(tail)
	q.unsent += n + len(tail)
	q.wrote(0) // at is the chunk of the next byte
	return c
}

// head appends the next runs of bytes to write to v, as many as it has room for.
func (q *queue) head(v [][]byte) [][]byte {
	skip := q.off
	for _, c := range q.chunks[q.at:] {
		for _, b := range [...][]byte{c.buf, c.tail} {
			if skip < len(b) {
				if v = append(v, b[skip:]); len(v) == cap(v) {
					return v
				}
			}
			skip = max(skip-len(b), 0)
		}
	}
	return v
}

// wrote moves on by n bytes of head.
func (q *queue) wrote(n int) {
	q.off += n
	q.unsent -= n
	for q.at < len(q.chunks)-1 && q.off >= q.chunks[q.at].size() {
		q.off -= q.chunks[q.at].size()
		q.at++
	}
}

// written is the last sequence of which the last byte has gone to the connection, or a lower one.
func (q *queue) written() uint64 {
	if len(q.chunks) == 0 {
		return q.seq
	}
	if c := q.chunks[q.at]; q.off == c.size() {
		return c.last
	}
	return q.seqAt(q.at, q.off) - 1
}

// seqAt is the sequence of the frame of chunk i that holds byte off.
func (q *queue) seqAt(i, off int) uint64 {
	c := q.chunks[i]
	s := c.first
	for p := 0; ; s++ {
		p += wire.Size + wire.LengthOf(c.buf[p:])
		if off < p || p >= len(c.buf) {
			return s
		}
	}
}

// ack frees what the peer has. False: it acknowledges what it can not have got.
func (q *queue) ack(a uint64) bool {
	if a <= q.acked {
		return true
	}
	if a > q.seq || (q.unsent > 0 && a > q.written()) {
		return false
	}
	q.acked = a
	k := 0
	for k < len(q.chunks) && q.chunks[k].last <= a {
		if k == len(q.chunks)-1 { // all of it: start again at the front of the same memory
			c := q.chunks[k]
			if cap(c.buf) == smallChunk {
				q.retained -= c.size()
				c.empty()
				q.off = 0
				break
			}
		}
		q.retained -= q.chunks[k].size()
		q.chunks[k].free()
		k++
	}
	if k > 0 {
		n := copy(q.chunks, q.chunks[k:])
		clear(q.chunks[n:])
		q.chunks = q.chunks[:n]
		q.at -= k
		if q.at < 0 {
			q.at, q.off = 0, 0
		}
	}
	return true
}

// rewind makes a new connection start behind sequence a, the last that the peer has. False: that can not be.
func (q *queue) rewind(a uint64) bool {
	if a < q.acked || a > q.seq {
		return false
	}
	q.at, q.off, q.unsent = 0, 0, q.retained
	has := 0 // bytes; none of them may go again, for a lender may have changed them
	for _, c := range q.chunks {
		if c.last <= a {
			has += c.size()
			continue
		}
		p := 0
		for s := c.first; s <= a; s++ {
			p += wire.Size + wire.LengthOf(c.buf[p:])
		}
		has += p
		break
	}
	q.wrote(has)
	return q.ack(a)
}

// drop frees everything.
func (q *queue) drop() {
	for _, c := range q.chunks {
		c.free()
	}
	q.chunks, q.at, q.off, q.retained, q.unsent = nil, 0, 0, 0, 0
}
