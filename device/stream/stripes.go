package stream

import (
	"cmp"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
)

const stripe = 256 << 10

// stripes spreads one byte stream over several sockets. Each direction uses the sockets in turn, regardless of frame boundaries:
//
//	0          stripe     2*stripe     n*stripe
//	| socket 0 | socket 1 | ...        | socket 0 | ...
//
// Bytes that arrive early wait in the kernel, so no reordering is needed here. The sockets fail together: a side that sees any of them
// close or break shuts down all of them for writing. The peer sees that and does the same, so the reader finds end of file on its current
// socket, after all the data that was sent.
type stripes struct {
	socks   []int
	in, out cursor

	// ep is readable when the current socket of a direction is ready, or when the peer first closes any socket. Watching all sockets for
	// data would cause useless wake-ups.
	ep               *host.Epoll
	mu               sync.Mutex
	reading, writing int  // the sockets that ep watches; writing is -1 unless a write is blocked
	ending           bool // the peer has closed a socket; only recv writes this field
}

// cursor is the position of one direction: the current socket, and the offset in its stripe.
type cursor struct {
	sock, off int
	vec       [maxVector][]byte
}

func newStripes(socks []int) (*stripes, error) {
	ep, err := host.EpollCreate(len(socks))
	if err != nil {
		return nil, err
	}
	s := &stripes{socks: socks, ep: ep, writing: -1}
	for i := range socks {
		if err := s.update(i, 0); err != nil {
			_ = ep.Close()
			return nil, err
		}
	}
	return s, nil
}

// within returns the part of v, after skip bytes, that fits in the current stripe.
func (c *cursor) within(v [][]byte, skip int) [][]byte {
	out, room := c.vec[:0], stripe-c.off
	for _, b := range v {
		if k := min(len(b)-skip, room); k > 0 {
			out, room = append(out, b[skip:skip+k]), room-k
		}
		skip = max(skip-len(b), 0)
	}
	return out
}

func (s *stripes) moved(c *cursor, n int) {
	clear(c.vec[:])
	c.off += n
	if c.off == stripe {
		c.sock, c.off = (c.sock+1)%len(s.socks), 0
	}
}

// send writes to the current stripe with a single system call.
func (s *stripes) send(v [][]byte) (int, error) {
	n, err := sendTo(s.socks[s.out.sock], s.out.within(v, 0))
	s.moved(&s.out, n)
	waits := -1
	if noRoom(err) {
		waits = s.out.sock
	}
	if err := s.watch(&s.writing, waits); err != nil {
		return 0, err
	}
	return n, err
}

func (s *stripes) recv(v [][]byte) (n int, _ error) {
	for room := length(v); n < room; {
		k, err := recv(s.socks[s.in.sock], s.in.within(v, n)...)
		s.moved(&s.in, k)
		n += k
		if n == 0 {
			if err == unix.EAGAIN && !s.ending {
				err = cmp.Or(s.passEndOn(), err)
			}
			return 0, err
		}
		if k == 0 || s.in.off > 0 {
			break
		}
	}
	return n, s.watch(&s.reading, s.in.sock)
}

// passEndOn shuts down all sockets for writing if the peer has closed any of them.
func (s *stripes) passEndOn() error {
	events, err := s.ep.Wait(0)
	if !slices.ContainsFunc(events, func(e host.Event) bool { return e.Ready&host.ReadyPeerClosed != 0 }) {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ending = true
	for i, sock := range s.socks {
		_ = unix.Shutdown(sock, unix.SHUT_WR)
		err = cmp.Or(err, s.update(i, host.ReadyPeerClosed))
	}
	return err
}

// watch sets *which, which is s.reading or s.writing, to sock, and updates ep.
func (s *stripes) watch(which *int, sock int) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	changed := [...]int{*which, sock}
	before := [...]host.Ready{s.wanted(*which), s.wanted(sock)}
	*which = sock
	return cmp.Or(s.update(changed[0], before[0]), s.update(changed[1], before[1]))
}

// update changes the events that ep watches on a socket from before to those that are wanted now.
func (s *stripes) update(sock int, before host.Ready) error {
	switch want := s.wanted(sock); {
	case sock < 0 || want == before:
		return nil
	case want == 0:
		return s.ep.Del(s.socks[sock])
	case before == 0:
		return s.ep.Add(s.socks[sock], want, 0)
	default:
		return s.ep.Mod(s.socks[sock], want, 0)
	}
}

func (s *stripes) wanted(sock int) (r host.Ready) {
	if !s.ending {
		r = host.ReadyPeerClosed
	}
	if sock == s.reading {
		r |= host.ReadyIn
	}
	if sock == s.writing {
		r |= host.ReadyOut
	}
	return r
}

func noRoom(err error) bool { return err == unix.EAGAIN || err == unix.ENOBUFS }
