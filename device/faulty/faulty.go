// Package faulty injects faults into any link. It wraps the link and drops, delays, corrupts or refuses the frames that a small script
// selects, or closes the link at one of them.
//
// Programs normally use packages pg and ep instead.
//
// A script is text, so that a flag can carry it (*Script is a flag.Value):
//
//	script    = { rule } .
//	rule      = "(" action [ "recv" ] { predicate } ")" .
//	action    = "drop" | "delay" duration | "corrupt" | "close" | "full" .
//	predicate = "(" "kind" kind { kind } ")"
//	          | "(" field range ")"
//	          | "(" "nth" range ")"
//	          | "(" "every" number ")"
//	          | "(" "chance" fraction ")"
//	          | "(" ( "and" | "or" ) { predicate } ")"
//	          | "(" "not" predicate ")" .
//	kind      = "control" | "agent" | "data" | "step" | "hold" | "need" | "forward" | "done" | "p2p" | "name" | "quit" | number .
//	field     = "op" | "phase" | "flags" | "group" | "version" | "seq" | "completed" | "slot" | "to" | "inc" | "toinc"
//	          | "tag" | "offset" | "total" | "size" .
//	range     = number | number ".." | ".." number | number ".." number .
//
// Numbers are decimal or 0x..., ranges include both ends, durations are Go's (5ms), the fraction is from 0 to 1.
//
// A rule applies to frames that this end sends or, with recv, to those that it receives. It matches if all its predicates do. They are
// evaluated left to right, up to the first that does not match. Only the first matching rule acts, and later rules do not see the frame.
// nth counts its own evaluations from 1, so (nth 3) after other predicates selects the third frame that they match. (every k) matches on
// each k-th evaluation. Each wrapped link has its own counts, and a frame that the wrapped link refuses as full is not counted until it is
// accepted.
//
// The actions:
//
//   - drop: the frame is discarded, as by a faulty peer. The link does not resend it, which breaks its guarantee of delivery. To test code
//     that relies on that guarantee, use delay, close and full.
//   - delay: the frame waits for the duration, and later frames in its direction wait behind it.
//   - corrupt: one bit of the payload is flipped, or of Seq if there is no payload. No checksum detects this, as if the sender's memory
//     were corrupt.
//   - close: the link ends. This end returns ErrLost, and so does the other end once this one has been polled or closed.
//   - full: Send returns ErrFull. Such rules skip control frames, which no link refuses.
//
// Examples: (drop (kind data) (nth 3)); (delay 5ms (to 2)); (corrupt (group 7) (not (phase 0))); (close (seq 10));
// (full (kind data p2p) (chance 0.1)); (delay 1ms recv (every 100)).
package faulty

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// backlog limits the bytes that are held back in one direction. It equals the backlog of other links.
const backlog = 8 << 20

// Options of a wrapped link. The zero value works.
type Options struct {
	Seed uint64 // seeds the predicate chance and the action corrupt
	Peer string // the peer's name in errors (default: the wrapped link's String, or "the peer")
	// Now is the clock for delays. If it is set, delayed frames are sent only during Poll. By default a timer sends them in real time.
	Now func() time.Duration
}

// Link wraps a device.Link and applies the rules of a Script to its frames.
type Link struct {
	inner   device.Link
	opts    Options
	plain   bool // there are no rules, so calls pass straight through
	virtual bool // Options.Now was set
	recv    func(*device.Frame)

	mu     sync.Mutex // guards out, lost, closed and timer
	out    side
	lost   error // the final error, from a close rule or from the wrapped link's Poll
	closed bool
	timer  *time.Timer // sends delayed frames; unused with a virtual clock

	in           side // only the polling goroutine uses this field and those below
	fn           func(*device.Frame)
	count        int
	closedByRule bool  // a close rule has matched a received frame, so later ones are dropped
	innerErr     error // the wrapped link's final error, which Poll returns after the held frames
}

var _ device.Link = (*Link)(nil)

// side is the state of one direction: its rules, their counters, and the frames that it holds back.
type side struct {
	rules  []*rule
	state  state
	undo   state
	fired  []uint64
	held   []held
	bytes  int
	free   [][]byte
	frame  device.Frame // the copy that corrupted returns
	buffer []byte
}

// held is a copy of a delayed frame, with the time at which it may continue.
type held struct {
	frame device.Frame
	due   time.Duration
}

// Wrap returns a link that applies the rules of s to l. A nil or empty Script changes nothing.
func (s *Script) Wrap(l device.Link, o Options) *Link {
	w := &Link{inner: l, opts: o, plain: s == nil || len(s.rules) == 0, virtual: o.Now != nil}
	w.recv = w.receive
	if o.Peer == "" {
		w.opts.Peer = "the peer"
		if p, ok := l.(fmt.Stringer); ok {
			w.opts.Peer = p.String()
		}
	}
	if o.Now == nil {
		start := time.Now()
		w.opts.Now = func() time.Duration { return time.Since(start) }
	}
	if w.plain {
		return w
	}
	for i, r := range s.rules {
		d := &w.out
		if r.recv {
			d = &w.in
		}
		d.rules = append(d.rules, &s.rules[i])
	}
	for i, d := range []*side{&w.out, &w.in} {
		d.fired = make([]uint64, len(s.rules))
		for _, st := range []*state{&d.state, &d.undo} {
			st.counts = make([]uint64, s.counters)
			st.chance = *rand.NewPCG(o.Seed, uint64(i))
		}
	}
	return w
}

// Unwrap returns the wrapped link.
func (l *Link) Unwrap() device.Link { return l.inner }

// Fired returns how often each rule of the script has acted. It must not run concurrently with Poll.
func (l *Link) Fired() []uint64 {
	if l.plain {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	sum := slices.Clone(l.out.fired)
	for i, n := range l.in.fired {
		sum[i] += n
	}
	return sum
}

// match returns the first rule that matches f, or nil. It saves the previous state for takeBack.
func (d *side) match(f *device.Frame) *rule {
	d.undo.copy(&d.state)
	for _, r := range d.rules {
		if r.action == full && f.Kind < wire.KindData {
			continue
		}
		if d.state.all(r.preds, f) {
			d.fired[r.index]++
			return r
		}
	}
	return nil
}

// takeBack undoes the last call of match, which returned r, because the frame was refused and will be sent again.
func (d *side) takeBack(r *rule) {
	d.state.copy(&d.undo)
	if r != nil {
		d.fired[r.index]--
	}
}

// corrupted returns a copy of f with one bit flipped.
func (d *side) corrupted(f *device.Frame) *device.Frame {
	d.buffer = append(d.buffer[:0], f.Payload...)
	d.frame = device.Frame{Header: f.Header, Payload: d.buffer}
	if bits := uint64(len(d.buffer)) * 8; bits > 0 {
		bit := d.state.chance.Uint64() % bits
		d.buffer[bit/8] ^= 1 << (bit % 8)
	} else {
		d.frame.Seq ^= 1
	}
	return &d.frame
}

// hold queues a copy of f until due. It never lets the copy overtake earlier held frames.
func (d *side) hold(f *device.Frame, due time.Duration) {
	if k := len(d.held); k > 0 {
		due = max(due, d.held[k-1].due)
	}
	var b []byte
	if k := len(d.free); k > 0 {
		b, d.free = d.free[k-1], d.free[:k-1]
	}
	b = append(b[:0], f.Payload...)
	d.held = append(d.held, held{frame: device.Frame{Header: f.Header, Payload: b}, due: due})
	d.bytes += wire.Size + len(b)
}

// pass removes the first k held frames.
func (d *side) pass(k int) {
	for _, h := range d.held[:k] {
		d.bytes -= wire.Size + len(h.frame.Payload)
		d.free = append(d.free, h.frame.Payload)
	}
	d.held = slices.Delete(d.held, 0, k)
}

// Send queues one frame, after applying the first rule that matches it.
func (l *Link) Send(f *device.Frame) error {
	if l.plain {
		return l.inner.Send(f)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.closed:
		return l.inner.Send(f)
	case l.lost != nil:
		return l.lost
	case l.out.bytes > backlog && f.Kind >= wire.KindData:
		return device.ErrFull
	}
	r := l.out.match(f)
	if r != nil {
		switch r.action {
		case drop:
			return nil
		case full:
			return device.ErrFull
		case closes:
			l.lose(r)
			return l.lost
		case corrupt:
			f = l.out.corrupted(f)
		case delay:
			now := l.opts.Now()
			l.out.hold(f, now+r.delay)
			l.arm(now)
			return nil
		}
	}
	if len(l.out.held) > 0 {
		l.out.hold(f, 0)
		return nil
	}
	err := l.inner.Send(f)
	if errors.Is(err, device.ErrFull) {
		l.out.takeBack(r)
	}
	return err
}

func (l *Link) lose(r *rule) {
	l.lost = fmt.Errorf("faulty: %s: %w by the rule %v", l.opts.Peer, device.ErrLost, r)
}

// arm sets the timer for the first held frame, unless the clock is virtual.
func (l *Link) arm(now time.Duration) {
	if l.virtual || len(l.out.held) == 0 {
		return
	}
	wait := max(l.out.held[0].due-now, 100*time.Microsecond) // the minimum is also the retry interval on a full link
	if l.timer == nil {
		l.timer = time.AfterFunc(wait, func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.flush()
		})
	} else {
		l.timer.Reset(wait)
	}
}

// flush sends the held frames that are due. The caller holds mu.
func (l *Link) flush() {
	if l.closed || l.lost != nil || len(l.out.held) == 0 {
		return
	}
	now, k := l.opts.Now(), 0
	for k < len(l.out.held) && l.out.held[k].due <= now {
		err := l.inner.Send(&l.out.held[k].frame)
		if errors.Is(err, device.ErrFull) {
			break
		}
		if err != nil { // the error is final, and the wrapped link's Poll will report it
			k = len(l.out.held)
			break
		}
		k++
	}
	l.out.pass(k)
	l.arm(now)
}

// Poll polls the wrapped link, and delivers the frames that the rules let through.
func (l *Link) Poll(fn func(*device.Frame)) (int, error) {
	if l.plain {
		return l.inner.Poll(fn)
	}
	l.mu.Lock()
	l.flush()
	closed, lost := l.closed, l.lost
	l.mu.Unlock()
	if closed {
		return l.inner.Poll(fn)
	}
	l.fn, l.count = fn, 0
	var err error
	if lost == nil {
		l.release()
		if l.innerErr == nil && l.in.bytes <= backlog {
			_, err = l.inner.Poll(l.recv)
		}
		l.mu.Lock()
		lost = l.lost
		l.mu.Unlock()
	}
	l.fn = nil
	if lost != nil {
		l.in.pass(len(l.in.held))
		l.inner.Close() // so that the peer sees the loss too
		return l.count, lost
	}
	if err != nil {
		l.innerErr = err
	}
	if len(l.in.held) > 0 || l.innerErr == nil {
		return l.count, nil // deliver the held frames before reporting the error
	}
	l.mu.Lock()
	l.lost = l.innerErr // Send now fails too
	l.mu.Unlock()
	return l.count, l.innerErr
}

// release delivers the held incoming frames that are due.
func (l *Link) release() {
	k := 0
	for now := l.opts.Now(); k < len(l.in.held) && l.in.held[k].due <= now; k++ {
		l.count++
		l.fn(&l.in.held[k].frame)
	}
	l.in.pass(k)
}

// receive is the callback for the wrapped link's Poll. It applies the recv rules.
func (l *Link) receive(f *device.Frame) {
	if l.closedByRule {
		return
	}
	if r := l.in.match(f); r != nil {
		switch r.action {
		case drop:
			return
		case closes:
			l.mu.Lock()
			l.lose(r)
			l.mu.Unlock()
			l.closedByRule = true
			return
		case corrupt:
			f = l.in.corrupted(f)
		case delay:
			l.in.hold(f, l.opts.Now()+r.delay)
			return
		}
	}
	if len(l.in.held) > 0 {
		l.in.hold(f, 0)
		return
	}
	l.count++
	l.fn(f)
	f.Landing = nil // turn direct receives off, because the rules need the payload in f.Payload
}

// Fd returns the wrapped link's descriptor, or -1 while Poll has work that no descriptor would signal.
func (l *Link) Fd() (fd int, write bool) {
	if !l.plain {
		l.mu.Lock()
		busy := l.lost != nil || l.virtual && len(l.out.held) > 0
		closed := l.closed
		l.mu.Unlock()
		if !closed && (busy || len(l.in.held) > 0 || l.innerErr != nil) {
			return -1, false
		}
	}
	return l.inner.Fd()
}

// Caps returns the wrapped link's capabilities.
func (l *Link) Caps() device.Caps { return l.inner.Caps() }

// Close closes the wrapped link and discards the held frames.
func (l *Link) Close() error {
	l.mu.Lock()
	l.closed = true
	if l.timer != nil {
		l.timer.Stop()
	}
	l.out.pass(len(l.out.held))
	l.mu.Unlock()
	l.in.pass(len(l.in.held))
	return l.inner.Close()
}
