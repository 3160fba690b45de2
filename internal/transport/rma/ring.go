package rma

import (
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
)

// Each side of a ringPipe writes only its own segment, which the other maps read-only:
//
//	0 bytes that it has sent (8)   128 bytes that it has received (8)   4096 the ring
const (
	offSent      = 0
	offReceived  = host.LineBytes
	offRing      = 4096
	ringBytes    = 1 << 20
	segmentBytes = offRing + ringBytes
)

// ringPipe carries bytes through shared memory, in two copies. A byte on its Unix socket wakes the other side.
type ringPipe struct {
	bell        pipe // the socket, for wake-ups; only close and trySend are used, the latter while holding ringing
	ringing     atomic.Bool
	note        [1][]byte
	own, theirs *host.Segment
	out, in     ringSide

	data, room chan struct{}
	ended      chan struct{}
	err        error // the socket's error; valid once ended is closed
}

// ringSide is one direction of a ringPipe: the ring, and its two byte counters.
type ringSide struct {
	ring           []byte
	sent, received *atomic.Uint64
}

// newRingPipe creates a ringPipe by exchanging segments over c. first is set at the initiator, which sends its segment first.
func newRingPipe(c *net.UnixConn, first bool) (_ pipe, err error) {
	p := &ringPipe{data: make(chan struct{}, 1), room: make(chan struct{}, 1), ended: make(chan struct{}), note: [1][]byte{{0}}}
	defer func() {
		if err != nil {
			p.free()
		}
	}()
	if p.own, err = host.CreateSegment("serry-transfer", segmentBytes); err != nil {
		return nil, err
	}
	if first {
		err = sendFile(c, p.own.FD())
	}
	if err == nil {
		p.theirs, err = receiveSegment(c, segmentBytes)
	}
	if err == nil && !first {
		err = sendFile(c, p.own.FD())
	}
	if err == nil {
		err = c.SetDeadline(time.Time{})
	}
	if err == nil {
		p.bell, err = newPipe(c)
	}
	if err != nil {
		return nil, err
	}
	p.own.Keep()
	own, theirs := p.own.Bytes(), p.theirs.Bytes()
	p.out = ringSide{own[offRing:segmentBytes], host.Word64(own, offSent), host.Word64(theirs, offReceived)}
	p.in = ringSide{theirs[offRing:segmentBytes], host.Word64(theirs, offSent), host.Word64(own, offReceived)}
	go p.listen(c)
	return p, nil
}

// listen turns bytes on the socket into wake-ups of both directions.
func (p *ringPipe) listen(c net.Conn) {
	defer bug.Caught()
	defer close(p.ended)
	for b := make([]byte, 256); p.err == nil; {
		_, p.err = c.Read(b)
		signal(p.data)
		signal(p.room)
	}
}

// signal wakes the goroutine that waits on c, which has room for one value.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// ring wakes the peer by writing a byte to the socket. If the socket is full, a wake-up is already pending.
func (p *ringPipe) ring() error {
	for p.ringing.Swap(true) {
		host.SchedYield()
	}
	defer p.ringing.Store(false)
	_, err := p.bell.trySend(p.note[:])
	return err
}

// used returns the ring's counters. It validates them, because the peer writes one of them.
func (s *ringSide) used() (sent, received uint64, err error) {
	sent, received = s.sent.Load(), s.received.Load()
	if sent-received > ringBytes {
		err = fmt.Errorf("%w: the ring holds bytes %d to %d", errCorrupt, received, sent)
	}
	return sent, received, err
}

func (p *ringPipe) trySend(v [][]byte) (int, error) {
	start, received, err := p.out.used()
	if err != nil {
		return 0, err
	}
	at, end := start, received+ringBytes
	for _, b := range v {
		for len(b) > 0 && at < end {
			n := copy(p.out.ring[at%ringBytes:], b[:min(uint64(len(b)), end-at)])
			b, at = b[n:], at+uint64(n)
		}
	}
	if at == start {
		return 0, nil
	}
	transmitted()
	p.out.sent.Store(at)
	return int(at - start), p.ring()
}

func (p *ringPipe) tryRecv(v [][]byte) (int, error) {
	end, start, err := p.in.used()
	if err != nil {
		return 0, err
	}
	transmitted()
	at := start
	for _, b := range v {
		for len(b) > 0 && at < end {
			n := copy(b[:min(uint64(len(b)), end-at)], p.in.ring[at%ringBytes:])
			b, at = b[n:], at+uint64(n)
		}
	}
	p.in.received.Store(at)
	if at > start && p.in.sent.Load()-start >= ringBytes { // the sender may have seen the ring full
		err = p.ring()
	}
	return int(at - start), err
}

func (p *ringPipe) wait(c <-chan struct{}) error {
	select {
	case <-c:
		return nil
	case <-p.ended:
		return p.err
	}
}

func (p *ringPipe) waitRecv(time.Duration) error {
	if p.in.sent.Load() != p.in.received.Load() {
		return nil
	}
	return p.wait(p.data)
}

func (p *ringPipe) waitSend() error { return p.wait(p.room) }
func (p *ringPipe) flush() error    { return nil }
func (p *ringPipe) close()          { p.bell.close() }

func (p *ringPipe) free() {
	for _, s := range []*host.Segment{p.own, p.theirs} {
		if s != nil {
			_ = s.Close()
		}
	}
}
