// Package views measures the cost of a view change in worlds up to the largest size. It runs the production agents, with their state
// machines, boards and messages, on a virtual clock, and none of the layers above them. See Measure.
package views

import (
	"bytes"
	"container/heap"
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/mesh"
)

// The sizes and delays of everything outside the agents.
const (
	heartbeats = time.Second            // the heartbeat limit
	boardBytes = 64 << 10               // as in mesh/segment.go
	addrBytes  = 190                    // the length of a member's address in mesh
	seen       = 200 * time.Microsecond // from a death until the operating system reports it
	boundary   = time.Millisecond       // from the request to hold the next Boundary until the program reaches it
	asks       = 50 * time.Millisecond  // the interval between a joining process's requests
)

// event is a function that runs at a virtual time. n breaks ties.
type event struct {
	at  time.Duration
	n   uint64
	run func()
}

// queue is a heap of events.
type queue []event

func (q queue) Len() int           { return len(q) }
func (q queue) Less(i, j int) bool { return q[i].at < q[j].at || q[i].at == q[j].at && q[i].n < q[j].n }
func (q queue) Swap(i, j int)      { q[i], q[j] = q[j], q[i] }
func (q *queue) Push(x any)        { *q = append(*q, x.(event)) }
func (q *queue) Pop() any {
	o := *q
	e := o[len(o)-1]
	o[len(o)-1] = event{}
	*q = o[:len(o)-1]
	return e
}

// world is the virtual clock, the network and the processes of one measurement.
type world struct {
	Config
	ctx   context.Context
	rng   *rand.Rand
	now   time.Duration
	n     uint64
	q     queue
	procs []*proc // procs[i] has the nonce i+1
	last  []byte  // the last payload sent, which the frames of a broadcast share
	wires map[[2]int]time.Duration

	count  bool
	news   bool               // a process has installed a view since the last check
	before func(p *proc) bool // is called before each frame is sent; if it returns true, p dies instead
}

// proc is a simulated process. It implements agent.Mesh and agent.Host.
type proc struct {
	w     *world
	id    int // its index in world.procs
	me    fault.Member
	agent *agent.Agent
	board []byte
	dead  bool
	over  error

	inbox   []func() // the work for the loop's next turn
	running bool     // the loop's next turn is scheduled
	free    time.Duration
	due     time.Duration // when the agent wants its Tick
	cpu     time.Duration // thread time at which this turn began
	view    fault.View
	since   time.Duration // when view was installed
	entered uint64
	cost    Cost
}

func (w *world) at(t time.Duration, f func()) {
	w.n++
	heap.Push(&w.q, event{max(t, w.now), w.n, f})
}

// run processes the events up to the time until. It returns true as soon as done does.
func (w *world) run(until time.Duration, done func() bool) bool {
	for len(w.q) > 0 && w.q[0].at <= until && w.ctx.Err() == nil {
		e := heap.Pop(&w.q).(event)
		w.now = e.at
		e.run()
		if done != nil && done() {
			return true
		}
	}
	w.now = max(w.now, until)
	return false
}

func (w *world) start(host int) *proc {
	p := &proc{w: w, id: len(w.procs), board: make([]byte, boardBytes)}
	p.me = fault.Member{ID: fault.ID{Slot: -1}, Host: uint64(host) + 1, Addr: bytes.Repeat([]byte{byte(p.id)}, addrBytes)}
	binary.LittleEndian.PutUint64(p.me.Nonce[:], uint64(p.id)+1)
	p.agent = agent.New(p, p, slog.New(slog.DiscardHandler))
	w.procs = append(w.procs, p)
	return p
}

func (w *world) link(p, q *proc) {
	p.agent.Linked(&peer{p, q})
	q.agent.Linked(&peer{q, p})
}

// Now implements agent.Mesh. During a turn of the loop, the clock advances by the CPU time used.
func (p *proc) Now() time.Duration {
	if p.w.CPU && p.cpu != 0 {
		return p.w.now + threadTime() - p.cpu
	}
	return p.w.now
}

// Post implements agent.Mesh.
func (p *proc) Post() { p.do(func() {}) }

// Board implements agent.Mesh.
func (p *proc) Board() []byte { return p.board }

// do runs f in the loop's next turn.
func (p *proc) do(f func()) {
	if p.dead {
		return
	}
	p.inbox = append(p.inbox, f)
	p.wake(p.w.now)
}

func (p *proc) wake(t time.Duration) {
	if !p.running {
		p.running = true
		p.w.at(max(t, p.free), p.turn)
	}
}

// turn runs one turn of the loop: the queued work, and then the agent's Tick.
func (p *proc) turn() {
	p.running = false
	if p.dead {
		return
	}
	p.cpu = threadTime()
	fs := p.inbox
	p.inbox = nil
	for _, f := range fs {
		f()
		if p.dead {
			return
		}
	}
	next := p.agent.Tick(p.Now())
	spent := threadTime() - p.cpu
	if p.w.count {
		p.cost.CPU += spent
	}
	p.free = p.w.now
	if p.w.CPU {
		p.free += spent
	}
	p.cpu = 0
	if len(p.inbox) > 0 {
		p.wake(p.free)
	}
	if next != 0 && next != p.due {
		p.due = next
		p.w.at(next, func() {
			if p.due == next && !p.dead {
				p.due = 0
				p.wake(p.w.now)
			}
		})
	}
}

// peer is process of's end of its link to process to.
type peer struct{ of, to *proc }

func (x *peer) Nonce() mesh.Nonce { return mesh.Nonce(x.to.me.Nonce) }
func (x *peer) Name() string      { return fmt.Sprintf("rank %d", x.to.me.Slot) }
func (x *peer) Forget()           {}

func (x *peer) Board() []byte {
	if x.to.me.Host != x.of.me.Host {
		return nil
	}
	return x.to.board
}

// Send implements agent.Peer. The frames of one link arrive in order.
func (x *peer) Send(f *device.Frame) error {
	p, q, w := x.of, x.to, x.of.w
	if w.before != nil && w.before(p) {
		p.die()
	}
	if p.dead {
		return nil
	}
	g := *f
	if !bytes.Equal(w.last, f.Payload) {
		w.last = bytes.Clone(f.Payload)
	}
	g.Payload, g.Loan = w.last, nil
	if w.count {
		p.count(&g, true)
	}
	if q.dead {
		return nil
	}
	// Frames to other hosts share their host's network port, and leave it one after another.
	t, way := p.Now(), w.Near
	if p.me.Host != q.me.Host {
		way = w.Far
		k := [2]int{int(p.me.Host), -1}
		t = max(t, w.wires[k]) + time.Duration(float64(len(f.Payload)+wire.Size)/w.Bandwidth*float64(time.Second))
		w.wires[k] = t
	}
	k := [2]int{p.id, q.id}
	t = max(t+way, w.wires[k])
	w.wires[k] = t
	back := &peer{q, p}
	w.at(t, func() {
		q.do(func() {
			if w.count {
				q.count(&g, false)
			}
			q.agent.Frame(back, &g)
		})
	})
	return nil
}

func (p *proc) die() {
	w := p.w
	if p.dead {
		return
	}
	p.dead = true
	for _, q := range w.procs {
		if q.dead || q == p {
			continue
		}
		x := &peer{q, p}
		if q.me.Host == p.me.Host {
			w.at(w.now+seen, func() { q.do(func() { q.agent.Died(x) }) })
		} else {
			w.at(w.now+heartbeats+time.Duration(w.rng.Int64N(int64(heartbeats/100))), func() {
				q.do(func() {
					if q.knows(p) {
						q.agent.Silent(x)
					}
				})
			})
		}
	}
}
