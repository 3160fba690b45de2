// Package agent drives a fault.Machine. It turns what the mesh observes into events, and carries out the machine's effects. All of
// that runs on the mesh's event loop; other goroutines use Do and Post. Programs normally use packages pg and ep instead.
package agent

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/demux"
	"github.com/serry-project/serry/mesh"
)

// Host is the owner of the groups, which is package pg. Its methods are called on the event loop, and must not block.
type Host interface {
	// Close stops these groups from deciding operations until the view with this epoch is installed. It returns their progress.
	Close(epoch uint64, groups []uint64) []fault.GroupDone
	// Reopen undoes Close for groups that a view change has not affected.
	Reopen(installed uint64, groups []uint64)
	// Install applies the next view.
	Install(in fault.Install)
	// Waiting reports what the program is waiting for, and how far this process has come in the given group.
	Waiting(group uint64) fault.Waiting
	// Entered returns the number of the last Boundary that the caller has entered.
	Entered() uint64
	// Hold and Release carry out fault.Hold and fault.Release.
	Hold(count uint64, in fault.Set)
	Release()
	// Over reports that this process is no longer a member. err is an *Over.
	Over(err error)
	// Left reports that a Leave is complete. last is true if the world has no members left.
	Left(last bool)
	// Data delivers a member's frame of kind wire.KindData or above (see Gate).
	Data(from fault.ID, f *device.Frame)
	// Idle runs after each turn of the event loop. It returns the time at which it needs to run again, or 0.
	Idle(now time.Duration) time.Duration
}

// unmapper is an optional interface of a Host. Unmap frees the shared memory of a process that died without becoming a member.
type unmapper interface{ Unmap(p Peer) }

// describer is an optional interface of a Host, without which no joiner is on probation. Caller completes the
// result w of Waiting, for a question about an operation.
type describer interface {
	Caller(about fault.AskWaiting, w *fault.Waiting) fault.Caller
}

// Over is the error that ends this process's membership.
type Over struct {
	NoQuorum bool // if false, the process was evicted
	Epoch    uint64
	Why      string
}

func (o *Over) Error() string {
	if o.NoQuorum {
		return "serry: no quorum: " + o.Why
	}
	return fmt.Sprintf("serry: evicted in epoch %d: %s", o.Epoch, o.Why)
}

// Mesh is what the agent needs of its own process: the clock, a way to make the event loop call Tick, and its board in shared
// memory. *mesh.Mesh implements it, and so does the simulator.
type Mesh interface {
	Now() time.Duration
	Post()
	Board() []byte
}

// Peer is another process. *mesh.Peer implements it.
type Peer interface {
	Nonce() mesh.Nonce
	Name() string
	Send(*device.Frame) error
	Board() []byte // nil if the peer is on another host
	Forget()
}

// evictable is a Peer, such as *mesh.Peer, that can store the reason for an eviction and tell it to the process if that connects again.
type evictable interface{ Evict(why string) }

var _ evictable = (*mesh.Peer)(nil)

// Stepper is implemented by a simulated Mesh. Step lets other processes run between two accesses to a board.
type Stepper interface{ Step() }

// Agent drives the machine of one process. Create it with New, pass its Handler to mesh.Start, and call Start once the process has a
// view. Until then it keeps the evidence and the messages that arrive.
type Agent struct {
	m    Mesh
	host Host
	log  *slog.Logger

	mu     sync.Mutex
	posted []func() // functions that the event loop has not run yet

	// The event loop owns the remaining fields.
	machine *fault.Machine
	tape    *fault.Tape // nil: nothing is recorded
	peers   map[mesh.Nonce]Peer
	ids     map[mesh.Nonce]fault.ID
	byID    map[fault.ID]mesh.Nonce
	gate    demux.Gate
	watch   func(fault.ID, *device.Frame) // the method value a.carries, stored once so that passing it on does not allocate
	early   []early                       // membership frames that arrived before Start
	refused []func()
	kept    map[mesh.Nonce]int // the bytes in early, by sender
	timer   time.Duration
	onJoin  func(mesh.Nonce, fault.Msg) // receives the members' messages while this process asks to join; see Asking
	over    bool
	died    map[mesh.Nonce]bool
	silent  map[mesh.Nonce]bool
	board   *board
	next    []func() fault.Event // events that answer the effects of the current step
	running bool
	vote    Vote
	entered uint64                // the count that was last reported in a fault.Entered event
	parts   map[mesh.Nonce][]byte // the fragments so far of each peer's current membership message
	gone    []gone
	drains  drainWatch
	quorum  quorumWatch
}

// gone is a process that died without being in our view. It is kept for a while, because a view that we have not learned yet may
// contain it.
type gone struct {
	p  Peer
	at time.Duration
}

const (
	maxControl = 32 << 20        // the size limit of a membership message
	keepGone   = 5 * time.Second // how long a gone process and its shared memory are kept
)

type early struct {
	p Peer
	f device.Frame
}

// New returns an agent that has no machine yet.
func New(m Mesh, host Host, log *slog.Logger) *Agent {
	a := &Agent{
		m: m, host: host, log: log,
		peers: map[mesh.Nonce]Peer{}, ids: map[mesh.Nonce]fault.ID{}, byID: map[fault.ID]mesh.Nonce{},
		died: map[mesh.Nonce]bool{}, silent: map[mesh.Nonce]bool{},
		parts: map[mesh.Nonce][]byte{}, kept: map[mesh.Nonce]int{},
	}
	a.gate, a.watch = demux.Gate{Deliver: host.Data, Expects: a.expects, Limit: maxKept, Overflow: a.overflow}, a.carries
	return a
}

// Do runs f on the event loop soon. Any goroutine may call it.
func (a *Agent) Do(f func()) {
	a.mu.Lock()
	a.posted = append(a.posted, f)
	a.mu.Unlock()
	a.m.Post()
}

// Post passes an event to the machine soon. Any goroutine may call it.
func (a *Agent) Post(ev fault.Event) { a.Do(func() { a.step(ev) }) }

// Start creates the machine on the event loop, and calls ready there before the first event. vote asks the world's witness, and is
// nil if there is none.
func (a *Agent) Start(cfg fault.Config, vote Vote, ready func()) {
	a.Do(func() {
		a.vote, cfg.Witness, a.quorum.limit = vote, vote != nil, cfg.QuorumTimeout
		a.learn(cfg.View.Members)
		a.board = newBoard(a.m, cfg.Self, func(id fault.ID) []byte {
			if p := a.peers[a.byID[id]]; p != nil {
				return p.Board()
			}
			return nil
		})
		cfg.Board = a.board
		if s, ok := a.m.(Stepper); ok {
			cfg.Board = stepped{a.board, s}
		}
		m, effs := a.tape.New(cfg, a.m.Now())
		a.machine, a.onJoin = m, nil // the joiner's queue may hold further copies of the Welcome
		ready()
		if a.over {
			return // more than maxKept bytes arrived before Start, so the agent has ended already
		}
		a.run(effs)
		for _, m := range cfg.View.Members {
			if a.died[m.Nonce] {
				a.step(fault.Died{ID: m.ID})
			}
		}
		for _, m := range cfg.View.Members {
			if a.silent[m.Nonce] {
				a.step(fault.Silent{ID: m.ID})
			}
		}
		for _, m := range cfg.View.Members {
			if id, still := a.ids[m.Nonce]; still {
				a.gate.Admit(m.Nonce, id)
			}
		}
		es := a.early
		a.early = nil
		clear(a.kept)
		for i := range es {
			a.Frame(es[i].p, &es[i].f)
		}
		for _, again := range a.refused {
			again()
		}
		a.refused = nil
	})
}

// Asking passes the members' messages to f until Start, for a process that wants to join. f gets the answers to its requests. It also gets
// ordinary protocol messages from members that have admitted this process already.
func (a *Agent) Asking(f func(mesh.Nonce, fault.Msg)) { a.Do(func() { a.onJoin = f }) }

// Step passes an event to the machine at once. It must be called on the event loop.
func (a *Agent) Step(ev fault.Event) { a.step(ev) }

func (a *Agent) learn(ms []fault.Member) {
	for _, m := range ms {
		a.ids[m.Nonce] = m.ID
		a.byID[m.ID] = m.Nonce
	}
}

// Frame implements mesh.Handler's method of that name, for any Peer. It passes data frames to the Gate, and membership messages to the
// machine.
func (a *Agent) Frame(p Peer, f *device.Frame) {
	if f.Kind >= wire.KindData {
		a.gate.Frame(p, f)
		return
	}
	if f.Kind == wire.KindControl && f.Total != 0 {
		f = a.join(p, f)
		if f == nil {
			return
		}
	}
	if f.Kind == wire.KindControl && a.machine == nil && a.onJoin != nil {
		msg, err := fault.ParseMsg(f.Payload)
		if err != nil { // it may be the Welcome, without which the members would wait for this process
			msg = fault.Refused{Reason: fmt.Sprintf("cannot decode the answer of %s: run the same serry release on all ranks (%v)", p.Name(), err)}
		}
		a.onJoin(p.Nonce(), msg)
		switch msg.(type) {
		case fault.Welcome, fault.Refused, fault.Stale:
			return
		}
	}
	if a.turnAway(p, f) || a.over {
		return
	}
	if a.machine == nil {
		a.kept[p.Nonce()] += len(f.Payload) + demux.FrameCost
		if a.kept[p.Nonce()] > a.gate.Limit {
			a.overflow(p)
		} else {
			a.early = append(a.early, early{p, demux.Clone(f)})
		}
		return
	}
	if f.Kind != wire.KindControl {
		return
	}
	msg, err := fault.ParseMsg(f.Payload)
	if err != nil {
		a.log.Warn("cannot decode a membership message", "peer", p.Name(), "err", err)
		return
	}
	if n := a.host.Entered(); n != a.entered {
		a.entered = n
		a.step(fault.Entered{Count: n})
	}
	if id, known := a.ids[p.Nonce()]; known {
		a.step(fault.Received{From: id, Nonce: p.Nonce(), Msg: msg})
	} else {
		a.step(fault.Received{Nonce: p.Nonce(), Msg: msg})
	}
}

// join reassembles a membership message from its fragments. It returns nil until the last one has arrived.
func (a *Agent) join(p Peer, f *device.Frame) *device.Frame {
	b := a.parts[p.Nonce()]
	if f.Offset == 0 {
		b = nil
	}
	if f.Total > maxControl || f.Offset != uint64(len(b)) || f.Offset+uint64(len(f.Payload)) > f.Total {
		a.log.Warn("ignoring an out-of-order fragment of a membership message", "peer", p.Name(), "offset", f.Offset, "bytes", len(f.Payload), "of", f.Total, "have", len(b))
		delete(a.parts, p.Nonce())
		return nil
	}
	b = append(b, f.Payload...)
	if uint64(len(b)) < f.Total {
		a.parts[p.Nonce()] = b
		return nil
	}
	delete(a.parts, p.Nonce())
	g := device.Frame{Header: f.Header}
	g.Payload, g.Offset, g.Total = b, 0, 0
	return &g
}

// forget drops all state of a process.
func (a *Agent) forget(n mesh.Nonce) {
	if p := a.peers[n]; p != nil {
		p.Forget() // this also releases its shared memory
	}
	delete(a.peers, n)
	delete(a.died, n)
	delete(a.silent, n)
	a.gate.Drop(n)
	delete(a.kept, n)
	delete(a.parts, n)
}

// Died implements mesh.Handler's method of that name, for any Peer.
func (a *Agent) Died(p Peer) {
	a.died[p.Nonce()] = true
	id, ok := a.ids[p.Nonce()]
	if !ok {
		a.gone = append(a.gone, gone{p, a.m.Now()})
	} else if a.machine != nil {
		a.log.Info("a member has exited", "slot", id.Slot, "inc", id.Inc)
		a.step(fault.Died{ID: id})
	}
}

// Silent implements mesh.Handler's method of that name, for any Peer.
func (a *Agent) Silent(p Peer) {
	a.silent[p.Nonce()] = true
	if id, ok := a.ids[p.Nonce()]; ok && a.machine != nil {
		a.log.Info("a member on another host missed its heartbeats", "slot", id.Slot, "inc", id.Inc)
		a.reportSilence(p, id)
	}
}

// Heard implements mesh.Handler's method of that name, for any Peer.
func (a *Agent) Heard(p Peer) {
	delete(a.silent, p.Nonce())
	if id, ok := a.ids[p.Nonce()]; ok && a.machine != nil {
		a.step(fault.Heard{ID: id})
	}
}

// Refused implements mesh.Refuser's method of that name, for any Peer. If a live member refuses a connection, it has evicted this process,
// and the commit that said so was lost with the previous connection.
func (a *Agent) Refused(p Peer, why error) {
	if a.machine == nil && a.onJoin != nil { // this process has missed both its admission and its eviction
		// also keep the refusal for the machine, because Start may be called before the joiner reads the answer
		a.refused = append(a.refused, func() { a.Refused(p, why) })
		a.onJoin(p.Nonce(), fault.Refused{Reason: fmt.Sprintf("%v; this process was admitted, but evicted before it could start: restart it", why)})
		return
	}
	id, ok := a.ids[p.Nonce()]
	if !ok || a.machine == nil || a.over {
		return
	}
	v := a.machine.View()
	if slices.ContainsFunc(v.Members, func(m fault.Member) bool { return m.ID == id }) {
		a.step(fault.Disowned(id, v.Epoch, fmt.Sprintf("%s (learned from rank %d)", strings.TrimPrefix(why.Error(), "mesh: "), id.Slot)))
	}
}

// Linked implements mesh.Handler's method of that name, for any Peer.
func (a *Agent) Linked(p Peer) { a.peers[p.Nonce()] = p }

// Tick implements mesh.Handler. It runs the posted functions and the timers.
func (a *Agent) Tick(now time.Duration) time.Duration {
	for {
		a.mu.Lock()
		fs := a.posted
		a.posted = nil
		a.mu.Unlock()
		if len(fs) == 0 {
			break
		}
		for _, f := range fs {
			f()
		}
	}
	a.watchBacklogs(now)
	if a.machine != nil && a.timer != 0 && now >= a.timer {
		a.timer = 0
		a.step(fault.Tick{})
	}
	next := a.host.Idle(now)
	for a.machine != nil && len(a.gone) > 0 && now-a.gone[0].at >= keepGone {
		if n := a.gone[0].p.Nonce(); a.ids[n] == (fault.ID{}) {
			a.forget(n)
			if h, ok := a.host.(unmapper); ok {
				h.Unmap(a.gone[0].p)
			}
		}
		a.gone = slices.Delete(a.gone, 0, 1) // Delete also zeroes the array element, which would otherwise keep the peer's memory mapped
	}
	if a.machine != nil && len(a.gone) > 0 && (next == 0 || a.gone[0].at+keepGone < next) {
		next = a.gone[0].at + keepGone
	}
	if a.timer != 0 && (next == 0 || a.timer < next) {
		next = a.timer
	}
	return next
}

// step passes an event to the machine, and carries out the effects. Events that answer an effect follow once all effects are done.
func (a *Agent) step(ev fault.Event) {
	if a.machine == nil || a.over {
		return
	}
	a.run(a.tape.Step(a.machine, a.m.Now(), ev))
}

// end stops the machine, and the delivery of data frames.
func (a *Agent) end() {
	a.over = true
	a.gate.Close()
}

func (a *Agent) run(effs []fault.Effect) {
	a.gate.Watch = nil
	if a.machine.AwaitsAnswers() {
		a.gate.Watch = a.watch
	}
	for _, e := range effs {
		a.effect(e)
	}
	a.watchQuorum()
	if a.running {
		return
	}
	a.running = true
	for len(a.next) > 0 && !a.over {
		f := a.next[0]
		a.next = a.next[1:]
		a.run(a.tape.Step(a.machine, a.m.Now(), f()))
	}
	a.next, a.running = nil, false
}

func (a *Agent) effect(e fault.Effect) {
	switch e := e.(type) {
	case fault.Send:
		a.send(e)
	case fault.Close: // Closed must be the very next event
		faultpoint.Hit(faultpoint.AgentPromise)
		a.next = slices.Insert(a.next, 0, func() fault.Event {
			return fault.Closed{Ballot: e.Ballot, Groups: a.host.Close(a.machine.View().Epoch+1, e.Groups)}
		})
	case fault.Reopen:
		a.host.Reopen(a.machine.View().Epoch, e.Groups)
	case fault.Install:
		faultpoint.Hit(faultpoint.AgentCommit)
		a.learn(e.Joined)
		a.host.Install(e)
		for _, m := range e.Lost {
			if p, ok := a.peers[m.Nonce].(evictable); ok {
				p.Evict(e.Why)
			}
			a.forget(m.Nonce)
			delete(a.ids, m.Nonce)
			delete(a.byID, m.ID)
		}
		for _, m := range e.Joined {
			a.gate.Admit(m.Nonce, m.ID)
		}
		for _, m := range e.Joined { // tell the machine if a joiner has already died or fallen silent before its admission
			if a.died[m.Nonce] {
				a.next = append(a.next, func() fault.Event { return fault.Died{ID: m.ID} })
			} else if a.silent[m.Nonce] {
				a.next = append(a.next, func() fault.Event { return fault.Silent{ID: m.ID} })
			}
		}
	case fault.Timer:
		a.timer = e.At
	case fault.AskWaiting:
		a.next = append(a.next, func() fault.Event {
			w := a.host.Waiting(e.Group)
			w.Token = e.Token
			if h, ok := a.host.(describer); ok {
				w.Caller = h.Caller(e, &w)
			}
			return w
		})
	case fault.AskWitness:
		a.vote(e, func(ev fault.Witnessed) { a.Post(ev) })
	case fault.Hold:
		a.host.Hold(e.Count, e.In)
		a.next = append(a.next, func() fault.Event { return fault.Entered{Count: a.host.Entered()} })
	case fault.Release:
		a.host.Release()
	case fault.Evicted:
		a.end()
		a.host.Over(&Over{Epoch: e.Epoch, Why: e.Why})
	case fault.NoQuorum:
		a.end()
		a.host.Over(&Over{NoQuorum: true, Epoch: a.machine.View().Epoch, Why: e.Why})
	case fault.Left:
		a.end()
		a.host.Left(e.Last)
	case fault.Note:
		a.log.Debug(e.Text)
	}
}

func (a *Agent) send(e fault.Send) {
	n := mesh.Nonce(e.Nonce)
	if e.To.Inc != 0 {
		n = a.byID[e.To]
	}
	p := a.peers[n]
	if p == nil {
		return
	}
	if faultpoint.Enabled {
		switch fmt.Sprintf("%T", e.Msg) {
		case "fault.prepare":
			faultpoint.Hit(faultpoint.AgentPrepare)
		case "fault.accept":
			faultpoint.Hit(faultpoint.AgentAccept)
		}
	}
	b := fault.AppendMsg(nil, e.Msg)
	if len(b) > maxControl {
		a.log.Error("a membership message is too large to send", "peer", p.Name(), "bytes", len(b), "most", maxControl)
		return
	}
	for off := 0; off == 0 || off < len(b); off += wire.MaxPayload {
		var f device.Frame
		f.Kind, f.To, f.ToInc = wire.KindControl, uint16(max(e.To.Slot, 0)), e.To.Inc
		f.Payload = b[off:min(len(b), off+wire.MaxPayload)]
		if len(b) > wire.MaxPayload {
			f.Offset, f.Total = uint64(off), uint64(len(b))
		}
		f.Length = uint32(len(f.Payload))
		if err := p.Send(&f); err != nil && !errors.Is(err, device.ErrLost) && !errors.Is(err, device.ErrClosed) {
			a.log.Error("cannot send a membership message", "peer", p.Name(), "bytes", len(b), "err", err)
		} // other errors need no handling here: the mesh reports a lost link to the machine itself
	}
}

// SendTo sends a message to the process with this nonce, which need not be a member. Any goroutine may call it.
func (a *Agent) SendTo(n mesh.Nonce, msg fault.Msg) {
	a.Do(func() { a.send(fault.Send{Nonce: n, Msg: msg}) })
}
