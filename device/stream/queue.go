package stream

import (
	"sync"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

const (
	smallChunk = 64 << 10
	maxInline  = 17 << 10 // the upper bound of Options.Inline; enough for 16 KiB of data and its metadata
	maxWrite   = 1 << 20  // no further frame is added to a write that has this many bytes
)

// chunk is a run of complete encoded frames. Its bytes are written in the order buf, then tail.
type chunk struct {
	buf         []byte         // headers and inline payloads
	tail        [][]byte       // the pieces of the last frame's payload, if that is large
	tailBytes   int            // their total length
	loan        *device.Loan   // set if tail is borrowed from the sender
	own         *device.Buffer // set if tail is the link's own copy
	unsealed    bool           // the last frame still lacks its checksum
	first, last uint64         // the sequence numbers of its first and last frame
}

var (
	smallChunks  = sync.Pool{New: func() any { return &chunk{buf: make([]byte, 0, smallChunk)} }}
	headerChunks = sync.Pool{New: func() any { return &chunk{buf: make([]byte, 0, wire.Size)} }}
)

func (c *chunk) size() int { return len(c.buf) + c.tailBytes }

// keep copies the tail, so that the chunk no longer refers to the sender's memory.
func (c *chunk) keep() {
	c.own = device.NewBuffer(c.tailBytes)
	concatenate(c.own.Bytes, c.tail)
	clear(c.tail)
	c.tail, c.loan = append(c.tail[:0], c.own.Bytes), nil
}

func concatenate(dst []byte, pieces [][]byte) {
	for _, b := range pieces {
		dst = dst[copy(dst, b):]
	}
}

func (c *chunk) empty() {
	if c.own != nil {
		c.own.Free()
	}
	clear(c.tail)
	*c = chunk{buf: c.buf[:0], tail: c.tail[:0], last: c.last}
}

func (c *chunk) free() {
	c.empty()
	if cap(c.buf) == smallChunk {
		smallChunks.Put(c)
	} else {
		headerChunks.Put(c)
	}
}

// queue holds the frames that the peer has not acknowledged, in order. The bytes before offset off of chunks[at] have been written to the
// current connection, and the rest are unsent.
type queue struct {
	inline   int  // Options.Inline
	sum      bool // Options.Sum
	chunks   []*chunk
	at, off  int
	seq      uint64 // the sequence number of the last frame added
	acked    uint64 // the last sequence number that the peer has acknowledged
	total    int64  // all bytes ever added
	retained int    // bytes in chunks
	unsent   int    // bytes from (at, off) on
}

// add encodes a frame at the end of the queue and gives it the next sequence number. A large payload is not copied, and becomes the tail of
// the returned chunk.
func (q *queue) add(h *wire.Header, payload [][]byte) *chunk {
	n, pool, large := wire.Size+int(h.Length), &smallChunks, int(h.Length) > q.inline
	if large {
		n, pool = wire.Size, &headerChunks
	}
	k := len(q.chunks)
	if k == 0 || q.chunks[k-1].tailBytes > 0 || cap(q.chunks[k-1].buf)-len(q.chunks[k-1].buf) < n {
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
	c.buf = c.buf[:at+n]
	if large {
		h.Put(c.buf[at:], nil, false)
		c.tail, c.tailBytes, c.unsealed = append(c.tail, payload...), int(h.Length), q.sum
	} else {
		concatenate(c.buf[at+wire.Size:], payload)
		h.Put(c.buf[at:], c.buf[at+wire.Size:], q.sum)
	}
	n += c.tailBytes
	q.total += int64(n)
	q.retained += n
	q.unsent += n
	q.wrote(0) // advance at to the chunk of the next unsent byte
	return c
}

// head appends the next unsent buffers to v, up to its capacity. A large frame's checksum is computed only now, so that its bytes are still
// in the CPU cache when the kernel copies them.
func (q *queue) head(v [][]byte) [][]byte {
	skip, total := q.off, 0
	add := func(b []byte) {
		if skip < len(b) && len(v) < cap(v) {
			v, total = append(v, b[skip:]), total+len(b)-skip
		}
		skip = max(skip-len(b), 0)
	}
	for _, c := range q.chunks[q.at:] {
		if len(v) == cap(v) || total >= maxWrite {
			break
		}
		if c.unsealed {
			wire.Seal(c.buf[len(c.buf)-wire.Size:], c.tail...)
			c.unsealed = false
		}
		add(c.buf)
		for _, b := range c.tail {
			add(b)
		}
	}
	return v
}

// wrote records that n more bytes were written to the connection.
func (q *queue) wrote(n int) {
	q.off += n
	q.unsent -= n
	for q.at < len(q.chunks)-1 && q.off >= q.chunks[q.at].size() {
		q.off -= q.chunks[q.at].size()
		q.at++
	}
}

// written returns the sequence number of the last frame that was completely written to the connection, or a lower one.
func (q *queue) written() uint64 {
	if len(q.chunks) == 0 {
		return q.seq
	}
	if c := q.chunks[q.at]; q.off == c.size() {
		return c.last
	}
	return q.seqAt(q.at, q.off) - 1
}

// seqAt returns the sequence number of the frame that contains byte off of chunk i.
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

// ack frees the frames up to sequence number a. It returns false if the peer cannot have received that frame yet.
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
		if k == len(q.chunks)-1 { // everything is acknowledged, so reuse the last chunk from its start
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

// rewind prepares for a new connection, which resumes after frame a, the last that the peer has received. It returns false if a is out of
// range.
func (q *queue) rewind(a uint64) bool {
	if a < q.acked || a > q.seq {
		return false
	}
	q.at, q.off, q.unsent = 0, 0, q.retained
	has := 0 // the bytes that the peer has; they must not be resent, because the sender may have reused lent payloads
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
