// Package sim simulates a network of links on a virtual clock, with latency, bandwidth, partitions, broken connections and crashes. The
// same seed gives the same run.
//
// The network does nothing on its own. Send computes a frame's arrival time, Advance moves the clock and delivers the frames that are due
// to the other end, and Poll passes them to the caller. Each direction of each link has its own random generator. A frame's fate therefore
// depends only on the seed and on earlier frames in that direction, not on how goroutines interleave elsewhere.
//
// One-sided access (Registry, Remote) runs on the same network, or on any other clock through a Path.
//
// A test either steps the clock itself with Next and Advance, or runs Drive in a goroutine, in real time or in a testing/synctest bubble.
// With Drive, goroutines wait on Link.Ready.
//
// Programs normally use packages pg and ep instead.
package sim

import (
	"container/heap"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
)

// Params describes a connection. The zero value is an ideal connection.
type Params struct {
	Latency    time.Duration // the one-way delay
	Jitter     time.Duration // the maximum random extra delay of a frame; frames stay in order
	Bandwidth  int64         // bytes per second, headers included; 0 means unlimited
	Loss       float64       // the probability in [0, 1) that a frame must be resent, which only delays it
	Retransmit time.Duration // the delay of the first resend, then doubled (default 2 x (Latency + Jitter) + 1 ms)
	Reconnect  time.Duration // the delay before frames are resent after Cut or Heal (default 3 x Latency + Jitter + 1 ms)
	Backlog    int           // the bytes that the peer may leave unpolled before Send returns ErrFull (default 8 MiB)
}

func (p Params) filled() Params {
	if p.Loss < 0 || p.Loss >= 1 {
		panic(fmt.Sprintf("sim: Params.Loss is %v, want [0, 1)", p.Loss))
	}
	if p.Retransmit == 0 {
		p.Retransmit = 2*(p.Latency+p.Jitter) + time.Millisecond
	}
	if p.Reconnect == 0 {
		p.Reconnect = 3*p.Latency + p.Jitter + time.Millisecond
	}
	if p.Backlog == 0 {
		p.Backlog = 8 << 20
	}
	return p
}

// Network is a set of nodes, named by number, and the links between them. All methods may be called from any goroutine.
type Network struct {
	mu      sync.Mutex
	seed    uint64
	now     time.Duration
	clock   func() time.Duration // set while Drive runs
	kick    chan struct{}        // wakes Drive when an earlier event is scheduled
	events  events               // the directions that have a pending event
	links   []*Link              // the ends of all links with at least one open end
	serial  int                  // the order number of the next direction
	made    map[[2]int]int       // how many links were made between two nodes
	oneWay  map[[2]int]bool      // the blocked (from, to) pairs
	alone   map[int]bool         // nodes that Isolate cut off
	pool    [25][][]byte         // free payload buffers by log2 of their size
	arrived ring[func()]         // one-sided traffic that is due
	scratch [wire.Size]byte
}

// New returns an empty network at time 0.
func New(seed uint64) *Network {
	return &Network{
		seed:   seed,
		kick:   make(chan struct{}, 1),
		made:   make(map[[2]int]int),
		oneWay: make(map[[2]int]bool),
		alone:  make(map[int]bool),
	}
}

// Pair links nodes a and b and returns their ends. A crashed node that is paired again is a new process.
func (n *Network) Pair(a, b int, p Params) (atA, atB *Link) {
	if a == b {
		panic(fmt.Sprintf("sim: node %d paired with itself", a))
	}
	p = p.filled()
	n.mu.Lock()
	defer n.mu.Unlock()
	pair := [2]int{min(a, b), max(a, b)}
	nth := n.made[pair]
	n.made[pair]++
	atA, atB = n.end(a, b), n.end(b, a)
	n.join(atA, atB, p, nth)
	n.join(atB, atA, p, nth)
	atA.out.back, atB.out.back = atB.out, atA.out
	n.links = append(n.links, atA, atB)
	return atA, atB
}

func (n *Network) end(node, peer int) *Link {
	return &Link{net: n, node: node, peer: peer, ready: make(chan struct{}, 1)}
}

func (n *Network) join(from, to *Link, p Params, nth int) {
	stream := wire.Hash(wire.Hash(wire.Hash(0, uint64(from.node)), uint64(to.node)), uint64(nth))
	d := &direction{
		from: from, to: to, params: p,
		chance: rand.New(rand.NewPCG(n.seed, stream)),
		order:  n.serial,
		index:  -1,
	}
	n.serial++
	d.blocked = n.isBlocked(from.node, to.node)
	from.out, to.in = d, d
}

// Shape sets the parameters for the frames that are sent from now on from one node to another.
func (n *Network) Shape(from, to int, p Params) {
	p = p.filled()
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, l := range n.links {
		if l.node == from && l.peer == to {
			l.out.params = p
		}
	}
}

// Now returns the current virtual time.
func (n *Network) Now() time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tick()
	return n.now
}

// tick brings n.now up to date if Drive is running.
func (n *Network) tick() {
	if n.clock != nil {
		n.now = max(n.now, n.clock())
	}
}

// Next returns the time of the next event. ok is false if no event is pending.
func (n *Network) Next() (at time.Duration, ok bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.events) == 0 {
		return 0, false
	}
	return max(n.now, n.events[0].due), true
}

// Advance moves the clock forward to now, and delivers what is due by then. A reply to a frame is timed from the new clock value, so for
// exact times advance only to the time that Next returns.
func (n *Network) Advance(now time.Duration) {
	n.mu.Lock()
	n.advance(now)
	n.mu.Unlock()
	n.callArrived()
}

func (n *Network) advance(now time.Duration) {
	n.now = max(n.now, now)
	for len(n.events) > 0 && n.events[0].due <= n.now {
		d := n.events[0]
		d.deliver(n.now)
		n.schedule(d)
	}
}

// Settle advances from event to event until none is pending or the next one is after limit. It calls each, if not nil, before every step.
func (n *Network) Settle(limit time.Duration, each func()) {
	for {
		if each != nil {
			each()
		}
		at, ok := n.Next()
		if !ok || at > limit {
			return
		}
		n.Advance(at)
	}
}

// Drive advances the clock along with real time until stop is closed.
func (n *Network) Drive(stop <-chan struct{}) {
	start := time.Now()
	n.mu.Lock()
	base := n.now
	n.clock = func() time.Duration { return base + time.Since(start) }
	n.mu.Unlock()
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for {
		n.mu.Lock()
		n.tick()
		n.advance(n.now)
		wait := time.Hour
		if len(n.events) > 0 {
			wait = n.events[0].due - n.now
		}
		n.mu.Unlock()
		n.callArrived()
		timer.Reset(wait)
		select {
		case <-timer.C:
		case <-n.kick:
		case <-stop:
			n.mu.Lock()
			n.tick()
			n.clock = nil
			n.mu.Unlock()
			return
		}
	}
}

// Partition blocks all traffic between a and b, in both directions. Neither gets an error. Frames wait, and are resent after Heal.
func (n *Network) Partition(a, b int) {
	n.reblock(func() { n.oneWay[[2]int{a, b}], n.oneWay[[2]int{b, a}] = true, true })
}

// PartitionOneWay blocks traffic from one node to another. The opposite direction still delivers frames, but they are not acknowledged, so
// its sender eventually gets ErrFull.
func (n *Network) PartitionOneWay(from, to int) {
	n.reblock(func() { n.oneWay[[2]int{from, to}] = true })
}

// Isolate cuts a node off from all others, including those that it is paired with later. As when a host loses power, no peer gets an error.
// HealAll undoes it.
func (n *Network) Isolate(node int) {
	n.reblock(func() { n.alone[node] = true })
}

// Heal ends partitions between a and b, both ways.
func (n *Network) Heal(a, b int) {
	n.reblock(func() {
		delete(n.oneWay, [2]int{a, b})
		delete(n.oneWay, [2]int{b, a})
	})
}

// HealAll ends every partition and isolation.
func (n *Network) HealAll() {
	n.reblock(func() {
		clear(n.oneWay)
		clear(n.alone)
	})
}

func (n *Network) isBlocked(from, to int) bool {
	return n.oneWay[[2]int{from, to}] || n.alone[from] || n.alone[to]
}

func (n *Network) reblock(change func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tick()
	change()
	for _, l := range n.links {
		d := l.out
		was := d.blocked
		d.blocked = n.isBlocked(l.node, l.peer)
		if was && !d.blocked {
			d.replay(n.now)
		}
	}
	for _, l := range n.links { // a second pass, because scheduling also depends on the opposite direction
		n.schedule(l.out)
	}
}

// Cut breaks the connections between a and b. Frames in flight are resent after they reconnect, and none is lost or duplicated.
func (n *Network) Cut(a, b int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tick()
	for _, l := range n.links {
		if (l.node == a && l.peer == b) || (l.node == b && l.peer == a) {
			l.out.replay(n.now)
			n.schedule(l.out)
		}
	}
}

// Crash simulates the death of a node's process, and closes its ends. A random prefix of its frames in flight still arrives, and then each
// peer's Poll returns ErrLost. To restart the node, call Pair again.
func (n *Network) Crash(node int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tick()
	for _, l := range append([]*Link(nil), n.links...) {
		if l.node == node && !l.ended {
			l.out.truncate(l.out.chance.IntN(l.out.queue.len() + 1))
			l.end(fmt.Sprintf("sim: node %d has crashed, to node %d", l.node, l.peer))
		}
	}
}

// schedule updates a direction's position in the event heap.
func (n *Network) schedule(d *direction) {
	due, ok := d.next()
	switch {
	case !ok && d.index >= 0:
		heap.Remove(&n.events, d.index)
	case ok && d.index >= 0:
		d.due = due
		heap.Fix(&n.events, d.index)
	case ok:
		d.due = due
		heap.Push(&n.events, d)
	}
	if n.clock != nil && len(n.events) > 0 && n.events[0] == d {
		select {
		case n.kick <- struct{}{}:
		default:
		}
	}
}

// events is a heap of directions, ordered by due time and then by creation.
type events []*direction

func (e events) Len() int { return len(e) }
func (e events) Less(i, j int) bool {
	return e[i].due < e[j].due || e[i].due == e[j].due && e[i].order < e[j].order
}
func (e events) Swap(i, j int) {
	e[i], e[j] = e[j], e[i]
	e[i].index, e[j].index = i, j
}
func (e *events) Push(x any) {
	d := x.(*direction)
	d.index = len(*e)
	*e = append(*e, d)
}
func (e *events) Pop() any {
	d := (*e)[len(*e)-1]
	*e = (*e)[:len(*e)-1]
	d.index = -1
	return d
}
