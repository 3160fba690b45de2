package peernet

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

// MaxMessage is the size limit of a request and of a response.
const MaxMessage = 16 << 20

// The frame types of a stream of calls. Each frame has a header of 28 bytes:
//
//	0 type   1 0   2 method (2)   4 length of the body (4)   8 id (8)   16 timeout in ns (8)   24 CRC32C of the rest (4)
//
// The client sends frameAttach first. The server keeps every response until the client sends frameForget, so a request that is resent on a
// later connection gets the original response, and does not run twice.
const (
	frameAttach   = iota + 1 // client: id numbers its connections; the body is its name (16 bytes) and the ids of its open calls
	frameRequest             // client: starts a call
	frameForget              // client: the call has returned or was cancelled
	framePing                // client: asks for a pong
	frameResponse            // server: the body is the handler's response
	frameFailure             // server: the body is the text of an error
	framePong                // server: shows that the connection is alive

	frameHead = 28
)

// frame is a decoded frame of a stream of calls.
type frame struct {
	typ     uint8
	method  uint16
	id      uint64
	timeout time.Duration
	body    []byte
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(head, body []byte) uint32 {
	return crc32.Update(crc32.Checksum(head[:24], castagnoli), castagnoli, body)
}

func (f *frame) write(w *bufio.Writer) error {
	le := binary.LittleEndian
	head := le.AppendUint16(append(w.AvailableBuffer(), f.typ, 0), f.method)
	head = le.AppendUint64(le.AppendUint64(le.AppendUint32(head, uint32(len(f.body))), f.id), uint64(f.timeout))
	_, _ = w.Write(le.AppendUint32(head, checksum(head, f.body))) // w remembers an error, and the next Write returns it
	_, err := w.Write(f.body)
	return err
}

func readFrame(r io.Reader) (frame, error) {
	var head [frameHead]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return frame{}, err
	}
	le := binary.LittleEndian
	f := frame{typ: head[0], method: le.Uint16(head[2:]), id: le.Uint64(head[8:]), timeout: time.Duration(le.Uint64(head[16:]))}
	size := le.Uint32(head[4:])
	if f.typ < frameAttach || f.typ > framePong || head[1] != 0 || size > MaxMessage {
		return frame{}, fmt.Errorf("malformed frame of type %d and %d bytes", f.typ, size)
	}
	f.body = make([]byte, size)
	if _, err := io.ReadFull(r, f.body); err != nil {
		return frame{}, err
	}
	if checksum(head[:], f.body) != le.Uint32(head[24:]) {
		return frame{}, errors.New("a frame has a wrong checksum")
	}
	return f, nil
}

// notifyingReader calls arrived whenever bytes have come, also in the middle of a frame.
type notifyingReader struct {
	r       io.Reader
	arrived func()
}

func (n notifyingReader) Read(b []byte) (int, error) {
	k, err := n.r.Read(b)
	if k > 0 {
		n.arrived()
	}
	return k, err
}

// outbox writes frames to a connection on a goroutine of its own, so that no sender waits for the peer.
type outbox struct {
	conn net.Conn
	wake chan struct{}
	quit chan struct{}
	done chan struct{}

	mu    sync.Mutex
	queue []frame
}

func newOutbox(c net.Conn) *outbox {
	o := &outbox{conn: c, wake: make(chan struct{}, 1), quit: make(chan struct{}), done: make(chan struct{})}
	go o.run()
	return o
}

// hold queues a frame without waking the writer, so it goes out with the next one.
func (o *outbox) hold(f frame) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.queue = append(o.queue, f)
}

func (o *outbox) send(f frame) {
	o.hold(f)
	signal(o.wake)
}

// nudge sends a frame without a body, unless one of that type is already queued.
func (o *outbox) nudge(typ uint8) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !slices.ContainsFunc(o.queue, func(f frame) bool { return f.typ == typ }) {
		o.queue = append(o.queue, frame{typ: typ})
		signal(o.wake)
	}
}

// withdraw removes the queued request or response of a call, and reports whether there was one.
func (o *outbox) withdraw(id uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	n := len(o.queue)
	o.queue = slices.DeleteFunc(o.queue, func(f frame) bool {
		return f.id == id && (f.typ == frameRequest || f.typ == frameResponse || f.typ == frameFailure)
	})
	return len(o.queue) < n
}

func (o *outbox) next() (f frame, ok bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	ok = len(o.queue) > 0
	if ok {
		f = o.queue[0]
		o.queue = slices.Delete(o.queue, 0, 1)
	}
	return f, ok
}

func (o *outbox) run() {
	defer bug.Caught()
	defer close(o.done)
	defer abort(o.conn)
	w := bufio.NewWriter(o.conn)
	for w.Flush() == nil {
		select {
		case <-o.wake:
		case <-o.quit:
			return
		}
		for f, ok := o.next(); ok && f.write(w) == nil; f, ok = o.next() {
		}
	}
}

// close closes the connection and waits for the goroutine.
func (o *outbox) close() {
	close(o.quit)
	abort(o.conn)
	<-o.done
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
