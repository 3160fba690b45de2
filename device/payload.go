package device

import (
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/wire"
)

// Loan lets links use payloads where they lie instead of copying them (Frame.Loan). The sender does not change such a payload
// before End, unless it knows that the peer has received it. The zero value is ready; it is for one goroutine at a time.
type Loan struct {
	// More says that more frames follow at once, and then a Poll: a link may leave the writing to that.
	More bool

	// Deprecated: Lasting and Received have no effect.
	Lasting, Received bool

	links []Borrower
}

// MaxUnderWay is how many bytes a Borrower takes, and one frame, before the peer has the first of them.
const MaxUnderWay = 16 << 20

// Borrower is a link that makes use of loans.
type Borrower interface {
	// Return copies what the link still needs of the payloads of l, and does not touch them afterwards. It waits for no peer.
	Return(l *Loan)
	// Pending says whether it has a backlog.
	Pending() bool
}

// Borrow is called by a link, in Send.
func (l *Loan) Borrow(b Borrower) {
	if !slices.Contains(l.links, b) {
		l.links = append(l.links, b)
	}
}

// Pending says whether a link that has borrowed has a backlog.
func (l *Loan) Pending() bool { return slices.ContainsFunc(l.links, Borrower.Pending) }

// End takes all payloads back. The Loan may be used again.
func (l *Loan) End() {
	for i, b := range l.links {
		b.Return(l)
		l.links[i] = nil
	}
	l.links = l.links[:0]
}

// Cork lets links write several frames in one system call (Frame.Cork). The zero value is ready. It is for one goroutine at a time.
type Cork struct{ links []Flusher }

// Flusher is a link that makes use of corks.
type Flusher interface {
	// Flush writes the frames that were held back.
	Flush()
}

// Hold is called by a link that holds a frame back, in Send.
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

// NewBuffer returns one of n bytes, at most 4 MiB, that hold anything.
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

// Free gives it back, from any goroutine.
func (b *Buffer) Free() { buffers[b.class].Put(b) }

// Keep makes the payload of a frame that Poll delivers the caller's: without a copy if it lies in a Buffer of its own.
func (f *Frame) Keep() *Buffer {
	b := f.Buffer
	if f.Buffer = nil; b == nil {
		b = NewBuffer(len(f.Payload))
		copy(b.Bytes, f.Payload)
	}
	return b
}
