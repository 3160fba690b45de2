package device

import (
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/wire"
)

// Loan lets links use the sender's payloads in place instead of copying them (Frame.Loan). The sender must not change such a payload before
// End, unless it knows that the peer has received it. The zero value is ready to use. A Loan is not safe for concurrent use.
type Loan struct {
	// More promises that more frames and then a Poll follow immediately, so a link may defer writing until that Poll.
	More bool

	// Deprecated: Lasting and Received have no effect.
	Lasting, Received bool

	links []Borrower
}

// MaxUnderWay bounds the bytes that a Borrower accepts before the peer has received the first of them. One more frame may exceed it.
const MaxUnderWay = 16 << 20

// Borrower is a link that makes use of loans.
type Borrower interface {
	// Return copies those payloads of l that the link still needs, and never touches the originals again. It waits for no peer.
	Return(l *Loan)
	// Pending reports whether the link has bytes that it has not written yet.
	Pending() bool
}

// Borrow records that link b uses a payload of the loan. A link calls it in Send.
func (l *Loan) Borrow(b Borrower) {
	if !slices.Contains(l.links, b) {
		l.links = append(l.links, b)
	}
}

// Pending reports whether any link that has borrowed from l has bytes that it has not written yet.
func (l *Loan) Pending() bool { return slices.ContainsFunc(l.links, Borrower.Pending) }

// End takes all payloads back. The Loan may be used again.
func (l *Loan) End() {
	for i, b := range l.links {
		b.Return(l)
		l.links[i] = nil
	}
	l.links = l.links[:0]
}

// Cork lets links write several frames in one system call (Frame.Cork). The zero value is ready to use. It is not safe for concurrent use.
type Cork struct{ links []Flusher }

// Flusher is a link that makes use of corks.
type Flusher interface {
	// Flush writes the frames that were held back.
	Flush()
}

// Hold records that link is holding back a frame until Flush. A link calls it in Send.
func (c *Cork) Hold(link Flusher) {
	if !slices.Contains(c.links, link) {
		c.links = append(c.links, link)
	}
}

// Flush has the links write the frames that they have held back. It must be called soon after Send, and before waiting for a peer.
func (c *Cork) Flush() {
	for i, link := range c.links {
		link.Flush()
		c.links[i] = nil
	}
	c.links = c.links[:0]
}

// Buffer is memory for one payload, from a pool.
type Buffer struct {
	Bytes []byte
	class int
	whole []byte
}

var (
	classes = [...]int{1 << 10, 16 << 10, 64 << 10, wire.MaxPayload, 1 << 20, 4 << 20}
	buffers [len(classes)]sync.Pool
)

// NewBuffer returns a buffer of n bytes with arbitrary contents. n must be at most 4 MiB.
func NewBuffer(n int) *Buffer {
	class := 0
	for classes[class] < n {
		class++
	}
	b, _ := buffers[class].Get().(*Buffer)
	if b == nil {
		b = &Buffer{class: class, whole: make([]byte, classes[class])}
	}
	b.Bytes = b.whole[:n]
	return b
}

// Free returns the buffer to the pool. Any goroutine may call it.
func (b *Buffer) Free() { buffers[b.class].Put(b) }

// Keep gives the caller ownership of the payload of a frame that Poll is delivering. It copies the payload unless f.Buffer is set.
func (f *Frame) Keep() *Buffer {
	b := f.Buffer
	f.Buffer = nil
	if b == nil {
		b = NewBuffer(len(f.Payload))
		copy(b.Bytes, f.Payload)
	}
	return b
}
