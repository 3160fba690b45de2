package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	devsim "github.com/serry-project/serry/device/sim"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg"
)

// proc is a simulated process. It implements pg.Ground, and so stands in for the operating system, the mesh and the clock.
type proc struct {
	w    *World
	pid  int
	host *machine
	slot int // the slot that it asks for
	inc  uint32

	nonce mesh.Nonce
	seat  *pg.Seat
	arena []byte
	board []byte
	words []byte

	regions *devsim.Registry

	loop, caller, second *thread
	idle, posted         bool // the loop is asleep; it has new work
	inbox                []func()
	waiting              []*thread // the threads in Await
	inside               *thread   // the thread that has yielded at an access to memory
	frozen               []*thread

	peers  map[int]*peer // by pid
	linked []*peer       // in the order of linking
	dirty  []*peer       // to be polled

	dead, stopped bool
	reported      bool // its launcher reports its death to the other hosts
	ended         history.Outcome
	over          bool          // its program has finished
	ran           time.Duration // when it was last stopped or continued
	killed, born  time.Duration
	member        bool
	alone         int // one more than the index of its running Alone fault, or 0

	// The process's clock shows base + (now - since) x rate.
	base, since time.Duration
	rate        float64

	prog    program
	gpu     *laneGPU // nil unless the world has lanes
	events  []history.Event
	pending int // operations issued and not waited for
}

func (p *proc) String() string { return fmt.Sprintf("rank %d (process %d)", p.slot, p.pid) }

// Now implements pg.Ground: the clock of this process.
func (p *proc) Now() time.Duration {
	return p.base + time.Duration(float64(p.w.now-p.since)*p.rate)
}

// setClock moves the process's clock forward by jump, and changes its rate.
func (p *proc) setClock(rate float64, jump time.Duration) {
	p.base, p.since, p.rate = p.Now()+jump, p.w.now, rate
	p.kick()
}

// real converts a duration on the process's clock into virtual time.
func (p *proc) real(d time.Duration) time.Duration {
	return time.Duration(float64(max(d, 0))/p.rate) + 1
}

// do runs f on the process's loop.
func (p *proc) do(f func()) {
	if !p.dead {
		p.inbox = append(p.inbox, f)
		p.kick()
	}
}

// kick makes the loop run soon.
func (p *proc) kick() {
	if p.dead {
		return
	}
	p.posted = true
	if p.idle {
		p.idle = false
		p.w.wake(p.loop, p.w.between(500*time.Nanosecond, 20*time.Microsecond))
	}
}

// Post implements pg.Ground.
func (p *proc) Post() { p.kick() }

// turn is the process's loop. Like a mesh's, it runs posted functions, polls links and ticks the agent.
func (p *proc) turn() {
	w := p.w
	for {
		p.posted = false
		for i := 0; i < len(p.inbox); i++ { // a function may append to the inbox
			p.inbox[i]()
		}
		p.inbox = p.inbox[:0]
		for i := 0; i < len(p.dirty); i++ {
			x := p.dirty[i]
			x.dirty = false
			if !x.gone {
				_, _ = x.link.Poll(x.takes)
			}
		}
		p.dirty = p.dirty[:0]
		next := p.seat.Agent.Tick(p.Now())
		p.recordViews()
		if p.posted {
			w.sleep(p.loop, 200*time.Nanosecond)
			continue
		}
		p.idle = true
		if next != 0 {
			w.wake(p.loop, p.real(next-p.Now()))
		}
		p.loop.pause()
		p.idle = false
	}
}

// take delivers a frame to the agent. A frame also proves that its sender is not silent.
func (x *peer) take(f *device.Frame) {
	if x.silent {
		x.silent = false
		if x.since >= 0 { // the frame was delayed, and nothing more can arrive
			x.arm()
		}
		x.p.seat.Agent.Heard(x)
	}
	x.p.seat.Agent.Frame(x, f)
	// Receives for a stream may arrive before its operation, and then wait in the inbox.
	if f.Landing != nil && f.Kind != wire.KindData && !slices.Contains(x.landings, f.Landing) {
		x.landings = append(x.landings, f.Landing)
	}
}

// wakeWaiters wakes the threads in Await of which a channel is ready.
func (p *proc) wakeWaiters() {
	for i := 0; i < len(p.waiting); i++ {
		if t := p.waiting[i]; t.received() {
			p.waiting = slices.Delete(p.waiting, i, i+1)
			p.w.wake(t, p.w.between(100*time.Nanosecond, 20*time.Microsecond))
			i--
		}
	}
}

// received receives from one of the channels that a thread waits for, and reports whether one was ready.
func (t *thread) received() bool {
	for _, ch := range t.chs {
		select {
		case <-ch:
			return true
		default:
		}
	}
	return false
}

// Await implements pg.Ground.
func (p *proc) Await(ctx context.Context, d time.Duration, chs ...<-chan struct{}) {
	w, t := p.w, p.w.cur
	if t == nil || t.p != p || p.dead {
		panic("sim: Await outside of a thread of the process")
	}
	t.chs = [2]<-chan struct{}{}
	copy(t.chs[:], chs)
	for end := p.Now() + d; !t.received() && ctx.Err() == nil; {
		left := 100 * time.Millisecond // poll, because the end of ctx wakes no thread
		if d > 0 {
			if p.Now() >= end {
				return
			}
			left = min(left, p.real(end-p.Now()))
		}
		p.waiting = append(p.waiting, t)
		w.sleep(t, left)
		i := slices.Index(p.waiting, t)
		if i < 0 {
			return // a channel was ready
		}
		p.waiting = slices.Delete(p.waiting, i, i+1)
	}
}

// The other methods of pg.Ground. Go does nothing, because the thread second drives asynchronous operations.
func (p *proc) Board() []byte              { return p.board }
func (p *proc) Host() uint64               { return uint64(p.host.id) + 1 }
func (p *proc) Nonce() mesh.Nonce          { return p.nonce }
func (p *proc) Arena() []byte              { return p.arena }
func (p *proc) Memory() collectives.Memory { return memory{p} }
func (p *proc) Cores() int                 { return 0 }
func (p *proc) Spin()                      {}
func (p *proc) Yield()                     { p.yield() }
func (p *proc) Go(func())                  {}

// Step may yield between two accesses to a board.
func (p *proc) Step() {
	w := p.w
	if t := w.cur; t != nil && t.p == p && !p.dead && w.rnd.Uint32()&3 == 0 {
		p.inside = t
		w.sleep(t, w.between(0, 20*time.Microsecond))
	}
}

// Peer implements pg.Ground.
func (p *proc) Peer(n mesh.Nonce) pg.Peer {
	for _, x := range p.linked {
		if x.to.nonce == n && !x.gone {
			return x
		}
	}
	return nil
}

// Link implements pg.Ground.
func (p *proc) Link(_ context.Context, ms []fault.Member) (err error) {
	w := p.w
	end := p.Now() + 2*time.Second
	for _, m := range ms {
		q := w.byNonce[m.Nonce]
		if q == p || q == nil {
			continue
		}
		for p.peers[q.pid] == nil {
			if q.dead {
				err = errors.Join(err, fmt.Errorf("%v: connection refused", q))
				break
			}
			if p.Now() > end {
				err = errors.Join(err, fmt.Errorf("%v cannot be reached: %w", q, context.DeadlineExceeded))
				break
			}
			w.sleep(w.cur, w.between(100*time.Microsecond, 2*time.Millisecond))
			if w.open(p, q) && p.peers[q.pid] == nil && !q.dead {
				w.meet(p, q)
			}
		}
	}
	return err
}

// crash ends a process at once. Some of the bytes that it has sent still arrive, and the processes of its host notice the death soon.
func (w *World) crash(p *proc, ended history.Outcome) {
	if p.dead {
		return
	}
	p.dead, p.ended, p.killed = true, ended, w.now
	w.changes++
	for _, t := range []*thread{p.loop, p.caller, p.second} {
		if t == nil {
			continue
		}
		for i := 0; i < len(w.sleepers); i++ {
			if w.sleepers[i] == t {
				w.sleepers[i] = w.sleepers[len(w.sleepers)-1]
				w.sleepers = w.sleepers[:len(w.sleepers)-1]
				i--
			}
		}
		if t != w.cur {
			t.kill()
		}
	}
	for _, x := range p.linked {
		if c := x.conn; c != nil && !c.over {
			d := &c.dirs[x.side]
			if ended == 0 { // a killed process does not flush its output
				d.cutTail(w)
			}
			d.eof = true
			w.after(max(d.last-w.now, 0)+time.Microsecond, d.arrive)
		}
		q := x.to
		y := q.peers[p.pid]
		if q.dead || y == nil {
			continue
		}
		switch {
		case q.host == p.host: // the operating system reports the death
			w.after(w.between(100*time.Microsecond, 5*time.Millisecond), func() { y.died() })
		case ended != 0, p.reported && !w.isCut(p.host, q.host): // the process or its launcher announces the exit
			w.farewell(x, y)
		}
	}
	w.watchAll()
	if w.cur != nil && w.cur.p == p {
		panic(killed{})
	}
}

// panicked reports a panic of the production code as a violation, and kills the process.
func (p *proc) panicked(why any) {
	p.w.violate("P5", "%v panics: %v", p, why)
	p.w.tracef("%s", debug.Stack())
	p.w.after(0, func() { p.w.kill(p, Crash) })
}

// farewell tells the peer y that x's process has exited. The notice is lost if the connection is broken or cut.
func (w *World) farewell(x, y *peer) {
	w.after(w.between(200*time.Microsecond, 3*time.Millisecond), func() {
		c := x.conn
		if c == nil || c.over || y.conn != c || len(c.dirs[x.side].fly) > 0 && w.isCut(x.p.host, y.p.host) {
			return
		}
		y.died()
	})
}

// died delivers the frames that have arrived from the peer, and then tells the agent that the peer is dead.
func (y *peer) died() {
	y.p.do(func() {
		if y.dead || y.gone {
			return
		}
		_, _ = y.link.Poll(y.takes)
		if y.gone {
			return
		}
		y.dead = true
		y.p.seat.Agent.Died(y)
	})
}

// cutTail drops a random tail of the bytes in flight.
func (d *direction) cutTail(w *World) {
	keep, end := w.rnd.IntN(len(d.fly)+1), d.here
	if keep > 0 {
		end = d.fly[keep-1].end
	}
	if keep < len(d.fly) && w.chance(0.5) { // keep a part of the next segment too
		end += w.rnd.IntN(d.fly[keep].end - end + 1)
		d.fly[keep].end = end
		keep++
	}
	d.buf, d.fly = d.buf[:end], d.fly[:keep]
}

// stop simulates SIGSTOP, and cont simulates SIGCONT.
func (w *World) stop(p *proc) {
	if !p.dead && !p.stopped {
		p.stopped, p.ran = true, w.now
		w.tracef("-- stop %v", p)
		w.watchAll()
	}
}

func (w *World) cont(p *proc) {
	if p.dead || !p.stopped {
		return
	}
	p.stopped, p.ran = false, w.now
	w.tracef("-- continue %v", p)
	for _, t := range p.frozen {
		w.wake(t, w.between(0, 50*time.Microsecond))
	}
	p.frozen = p.frozen[:0]
	w.resumeReads()
	w.watchAll()
}

// Describe implements pg.Ground. The costs are chosen so that the program's sizes get different plans. They differ between hosts and
// between worlds.
func (p *proc) Describe(m *fault.Member) plan.Member {
	d := plan.Member{Host: m.Host, Costs: plan.Costs{Hop: 20, Copy: 0.03, Reduce: 0.03, Latency: 1000, Byte: 0.3, Wire: 0.3}}
	d.Costs.Message = float64(m.Host * 20 << (p.w.Seed % 6))
	if p.w.onlyTCP {
		d.Host = binary.LittleEndian.Uint64(m.Nonce[:])
	}
	if p.w.oneSided.hardware {
		d.RDMA = plan.RDMACosts{Wire: 0.02, Register: 100, Pin: 0.01}
	}
	if p.w.oneSided.twoAddresses {
		d.Addresses = 2
	}
	return d
}
