package scale

import (
	"cmp"
	"container/heap"
	"context"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/sim"
	"github.com/serry-project/serry/internal/base/wire"
)

// world is the ranks and the network of one measurement, on a virtual clock.
type world struct {
	costs  plan.Costs
	net    *sim.Network
	ranks  []*rank
	links  map[[2]int]*sim.Link // each pair's link, at the first rank's end; created on first use
	events events
	count  int
	seq    uint64
	last   time.Duration // when the last rank returned
	err    error
}

// rank is one simulated rank, on a host of its own.
type rank struct {
	rank            int
	comm            *collectives.Comm
	op              collectives.Op
	out             []byte
	done            bool
	sent            int
	regions         *sim.Registry
	outFree, inFree time.Duration // when its port is free to send and to receive
}

func newWorld(costs plan.Costs, n int) (*world, error) {
	w := &world{costs: costs, net: sim.New(1), links: map[[2]int]*sim.Link{}}
	shape := collectives.Shape{Size: n, SlotBytes: wire.MaxPayload, Depth: 2, Lanes: 1}
	slots, members := make([]int, n), make([]collectives.Member, n)
	for i := range slots {
		slots[i] = i
	}
	for i := range n {
		r := &rank{rank: i, regions: sim.NewRegistry(uint64(i))}
		remotes := make([]remote, n)
		send := func(f *device.Frame) error { return w.send(r, f) }
		for j := range members {
			members[j] = collectives.Member{Rank: j, Slot: j, Host: uint64(j), Cores: 1, Costs: costs, Send: send, Remote: &remotes[j]}
			remotes[j] = remote{w: w, reader: r, owner: j}
		}
		arena, err := collectives.NewArena(make([]byte, shape.Bytes()+64<<10), func(int) error { return nil }, shape)
		if err != nil {
			return nil, err
		}
		arena.Memory = memory{w.net}
		r.comm, err = collectives.New(collectives.Config{
			Group: 1, Rank: i, Slots: slots, Arena: arena, Words: make([]byte, collectives.WordsBytes), Shape: shape, Retain: collectives.DefaultRetain,
			Regions: r.regions,
		}, 1, 0, members)
		if err != nil {
			return nil, err
		}
		w.ranks = append(w.ranks, r)
	}
	return w, nil
}

// run makes all ranks run a call, each with its own output buffer, and returns the time until the last one has finished.
func (w *world) run(ctx context.Context, call collectives.Call, out int) (time.Duration, error) {
	begin := w.net.Now()
	w.seq++
	for _, r := range w.ranks {
		r.out = append(r.out[:0], make([]byte, out)...)
		r.op.End()
		r.op.Call, r.done, r.sent = call, false, 0
		r.op.Out = r.out
		if err := r.comm.Start(&r.op, w.seq, r.comm.Current()); err != nil {
			return 0, err
		}
		w.step(r)
	}
	for len(w.events) > 0 && w.err == nil && ctx.Err() == nil {
		e := heap.Pop(&w.events).(event)
		w.net.Advance(e.at)
		e.do()
	}
	return w.last - begin, cmp.Or(w.err, ctx.Err())
}

func (w *world) step(r *rank) {
	for !r.done {
		switch r.comm.Step(&r.op, true) {
		case collectives.Progress:
		case collectives.Done:
			r.done, w.last = true, w.net.Now()
		default:
			w.err = cmp.Or(w.err, r.op.Err)
			return
		}
	}
}

// send schedules a frame through the sender's port, which all its links share, then the link, and then the receiver's port.
func (w *world) send(from *rank, f *device.Frame) error {
	to, latency := w.ranks[f.To], time.Duration(w.costs.Latency)
	here, there := [2]int{from.rank, to.rank}, [2]int{to.rank, from.rank}
	if w.links[here] == nil {
		w.links[here], w.links[there] = w.net.Pair(from.rank, to.rank, sim.Params{Latency: latency})
	}
	leaves, takes := w.leave(from, len(f.Payload))
	out := kept(f)
	w.at(leaves, func() {
		w.err = cmp.Or(w.err, w.links[here].Send(&device.Frame{Header: out.Header, Payload: out.Payload}))
		out.Buffer.Free()
	})
	w.at(leaves+latency, func() {
		_, err := w.links[there].Poll(func(f *device.Frame) {
			in := kept(f)
			w.enter(to, takes, func() { to.comm.Frame(from.rank, in) })
		})
		w.err = cmp.Or(w.err, err)
	})
	return nil
}

// remote is the device.Remote of one rank for another, and its sim.Path. Most are never used, so the real one is made on demand.
type remote struct {
	device.Remote
	w      *world
	reader *rank
	owner  int
}

func (x *remote) NewQueue() device.Queue {
	if x.Remote == nil {
		x.Remote = sim.NewRemote(x.w.ranks[x.owner].regions, x)
	}
	return x.Remote.NewQueue()
}

// Carry treats a request or a response like a frame.
func (x *remote) Carry(toOwner bool, bytes int, arrive func()) {
	w, from, to := x.w, x.w.ranks[x.owner], x.reader
	if toOwner {
		from, to = to, from
	}
	leaves, takes := w.leave(from, bytes)
	w.at(leaves+time.Duration(w.costs.Latency), func() { w.enter(to, takes, arrive) })
}

// leave books the sender's port for a message, and returns when and for how long.
func (w *world) leave(from *rank, bytes int) (leaves, takes time.Duration) {
	from.sent++
	takes = time.Duration(w.costs.Message + float64(bytes)*w.costs.Byte)
	leaves = max(w.net.Now(), from.outFree)
	from.outFree = leaves + takes
	return leaves, takes
}

// enter passes a message through the receiver's port, and then delivers it.
func (w *world) enter(to *rank, takes time.Duration, deliver func()) {
	to.inFree = max(w.net.Now(), to.inFree) + takes
	w.at(to.inFree, func() {
		deliver()
		w.step(to)
	})
}

func kept(f *device.Frame) *device.Frame {
	b := f.Keep()
	return &device.Frame{Header: f.Header, Payload: b.Bytes, Buffer: b}
}

func (w *world) at(t time.Duration, do func()) {
	w.count++
	heap.Push(&w.events, event{t, w.count, do})
}

// event is a function that runs at a virtual time. count breaks ties.
type event struct {
	at    time.Duration
	count int
	do    func()
}

// events is a heap of events.
type events []event

func (e events) Len() int { return len(e) }
func (e events) Less(i, j int) bool {
	return e[i].at < e[j].at || e[i].at == e[j].at && e[i].count < e[j].count
}
func (e events) Swap(i, j int) { e[i], e[j] = e[j], e[i] }
func (e *events) Push(x any)   { *e = append(*e, x.(event)) }
func (e *events) Pop() any {
	last := len(*e) - 1
	x := (*e)[last]
	(*e)[last], *e = event{}, (*e)[:last]
	return x
}

// memory is the collectives.Memory of a rank that shares no memory. Its clock is the network's.
type memory struct{ *sim.Network }

func (memory) Word64(b []byte, off int) collectives.Word      { return host.Word64(b, off) }
func (memory) Word32(b []byte, off int) collectives.Word32    { return host.Word32(b, off) }
func (memory) Copy(dst, src []byte)                           { copy(dst, src) }
func (memory) Wait(collectives.Word32, uint32, time.Duration) {}
func (memory) Wake(collectives.Word32)                        {}
func (memory) Yield()                                         {}
func (memory) Rand() uint32                                   { return 0 }
