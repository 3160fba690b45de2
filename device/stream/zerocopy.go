package stream

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// ZeroCopy says when the kernel sends the payloads of a lasting loan from the lender's pages (MSG_ZEROCOPY).
//
// If such a loan ends early, the connection is aborted, and the next one replays from the copy that Return has made. Packets that the
// interface has queued still leave, and fail their checksum if the pages have changed. So a link without checksums always copies.
type ZeroCopy uint8

// The choices.
const (
	ZeroCopyOff   ZeroCopy = iota
	ZeroCopyProbe          // if the first payloads of a connection, sent in both ways by turns, show that it costs less
	ZeroCopyOn
)

const probeSends = 15 // of each way

// zeroCopy is that of one connection; Link.wmu guards it.
type zeroCopy struct {
	mode    ZeroCopy
	enabled bool               // on the sockets
	owed    atomic.Int64       // sends whose completion has not been read: until then the socket reports an error
	costs   [2][]time.Duration // for a MiB: with a copy, and without
	verdict string             // not logged yet
}

func (z *zeroCopy) decide(mode ZeroCopy, why string) { z.mode, z.verdict = mode, why }

// way is the index in costs of the next send.
func (z *zeroCopy) way() int {
	if z.mode == ZeroCopyOn || z.mode == ZeroCopyProbe && len(z.costs[1]) <= len(z.costs[0]) {
		return 1
	}
	return 0
}

// sample takes down what a send has cost. Completions cost too, so zero copy has to save a tenth.
func (z *zeroCopy) sample(way, bytes int, d time.Duration) {
	if z.mode != ZeroCopyProbe || bytes <= maxInline {
		return
	}
	if z.costs[way] = append(z.costs[way], d<<20/time.Duration(bytes)); len(z.costs[0]) < probeSends {
		return
	}
	slices.Sort(z.costs[0])
	slices.Sort(z.costs[1])
	with, without, mode := z.costs[0][probeSends/2], z.costs[1][probeSends/2], ZeroCopyOff
	if without < with*9/10 {
		mode = ZeroCopyOn
	}
	z.decide(mode, fmt.Sprintf("to send a MiB takes %v with a copy, %v without", with, without))
}

// sendLasting is send for one payload of a lasting loan.
func (l *Link) sendLasting(c *fd, v [][]byte) (int, error) {
	z := &c.zero
	defer l.logZeroCopy(z)
	if !z.enabled {
		if z.enabled = true; z.mode == ZeroCopyOn {
			z.verdict = "it is set so"
		}
		for _, sock := range c.socks {
			if err := enableZeroCopy(sock); err != nil {
				z.decide(ZeroCopyOff, "SO_ZEROCOPY: "+err.Error())
			}
		}
	}
	way, begin := z.way(), time.Now()
	n, err := c.send(v, way*msgZeroCopy)
	switch {
	case way == 1 && err == nil:
		z.owed.Add(1)
		l.q.chunks[l.q.at].pinned = true
	case way == 1 && err != unix.EAGAIN: // no more memory may be locked, or not this
		n, err = c.send(v, 0)
	}
	z.sample(way, n, time.Since(begin))
	return n, err
}

var errPinned = errors.New("aborted to take the pages of a zero-copy send back")

// unpin aborts a connection that may have a lender's pages: merely closed, it would go on sending them. wmu is held.
func (l *Link) unpin(c *fd) {
	pinned := false
	for _, k := range l.q.chunks {
		pinned, k.pinned = pinned || k.pinned, false
	}
	if pinned {
		for _, sock := range c.socks {
			abort(sock)
		}
	}
}

// reap reads completions. Nothing waits for them: the peer's acknowledgement says more.
func (l *Link) reap(c *fd) {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	z := &c.zero
	for _, sock := range c.socks {
		n, copied := completions(sock)
		z.owed.Add(-n)
		if copied && l.o.ZeroCopy == ZeroCopyProbe && z.mode != ZeroCopyOff {
			z.decide(ZeroCopyOff, "the kernel copies on this route all the same")
		}
	}
	l.logZeroCopy(z)
}

func (l *Link) logZeroCopy(z *zeroCopy) {
	if z.verdict != "" && l.o.Log != nil {
		l.o.Log.Info("tcp: zero-copy send", "peer", l.o.Peer, "on", z.mode == ZeroCopyOn, "why", z.verdict)
	}
	z.verdict = ""
}
