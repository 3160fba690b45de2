// Package agent runs the machine of package fault: it turns what the mesh sees into events, and carries the effects out.
// Everything happens on the mesh's loop thread; other threads post.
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

// Host is who owns the groups (pg). All methods are called on the loop thread and must not block.
type Host interface {
	// Close stops decisions in these groups until the view of epoch is installed and says how far they are.
	Close(epoch uint64, groups []uint64) []fault.GroupDone
	// Reopen takes a Close back.
	Reopen(installed uint64, groups []uint64)
	// Install is the next view.
	Install(in fault.Install)
	// Waiting says what the caller of this process waits for, and how far it has arrived in group.
	Waiting(group uint64) fault.Waiting
	// Entered is the number of the last Boundary that the caller has entered.
	Entered() uint64
	// Hold and Release: see fault.
	Hold(count uint64, in fault.Set)
	Release()
	// Over ends everything: err is an *Over.
	Over(err error)
	// Left says that our Leave is done; last: nobody is a member any more.
	Left(last bool)
	// Data is a frame of kind >= wire.KindData from a member (see Gate).
	Data(from fault.ID, f *device.Frame)
	// Idle runs after each batch; it returns when it wants to run again (0: when something happens).
	Idle(now time.Duration) time.Duration
}

// Over is the end of this process's membership.
type Over struct {
	NoQuorum bool // else: evicted
	Epoch    uint64
	Why      string
}

func (o *Over) Error() string {
	if o.NoQuorum {
		return "serry: no quorum: " + o.Why
	}
	return fmt.Sprintf("serry: evicted in epoch %d: %s", o.Epoch, o.Why)
}

// Mesh is what the agent needs of its process: the clock of all times here, a wish that the loop calls Tick soon, and the
// own board. *mesh.Mesh is one; a simulation has its own.
type Mesh interface {
	Now() time.Duration
	Post()
	Board() []byte
}

// Peer is another process, in one incarnation: what *mesh.Peer says of it.
type Peer interface {
	Nonce() mesh.Nonce
	Name() string
	Send(*device.Frame) error
	Board() []byte // nil: not of this host
	Forget()
}

// evictable is a Peer that can be told why it was evicted when it connects again, as *mesh.Peer is.
type evictable interface{ Evict(why string) }

var _ evictable = (*mesh.Peer)(nil)

// Stepper is a Mesh that wants to run others between two accesses to boards: a simulation.
type Stepper interface{ Step() }

// Agent serves the machine of a process. Make it with New, give its Handler to mesh.Start, then Start it.
type Agent struct {
	m    Mesh
	host Host
	log  *slog.Logger

	mu     sync.Mutex
	posted []func() // run on the loop

	// The loop's own.
	machine *fault.Machine
	tape    *fault.Tape // nil: nothing is recorded
	peers   map[mesh.Nonce]Peer
	ids     map[mesh.Nonce]fault.ID
	byID    map[fault.ID]mesh.Nonce
	gate    demux.Gate
	watch   func(fault.ID, *device.Frame) // carries
	early   []early                       // control frames that came before the machine was there
	refused []func()
	kept    map[mesh.Nonce]int // bytes in early
	timer   time.Duration
	onJoin  func(mesh.Nonce, fault.Msg) // a joiner's answers
	over    bool
	died    map[mesh.Nonce]bool
	silent  map[mesh.Nonce]bool
	board   *board
	next    []func() fault.Event // answers that the machine waits for
	running bool
	vote    Vote
	entered uint64                // Boundaries, as the machine was told with the last message
	parts   map[mesh.Nonce][]byte // of a control message that comes in several frames
	gone    []gone
	drains  drainWatch
	quorum  quorumWatch
}

// gone is a process that died before a view had it; one that comes later may have it still.
type gone struct {
	p  Peer
	at time.Duration
}

const (
	maxControl = 32 << 20        // bytes of one control message
	keepGone   = 5 * time.Second // memory of one that no view has had
)

type early struct {
	p Peer
	f device.Frame
}

// New makes an agent.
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

// Do runs f on the loop thread soon.
func (a *Agent) Do(f func()) {
	a.mu.Lock()
	a.posted = append(a.posted, f)
	a.mu.Unlock()
	a.m.Post()
}

// Post gives the machine an event.
func (a *Agent) Post(ev fault.Event) { a.Do(func() { a.step(ev) }) }

// Start makes the machine, on the loop thread: ready is called there before the first event, with the machine in place.
// vote asks the world's witness; nil: it has none.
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
		a.machine = m
		ready()
		if a.over {
			return // too much came before: see maxKept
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

// Asking makes what members say to a joiner go to f, with whom it comes from, until Start: their answers, and what they tell one
// whom they take for a member already.
func (a *Agent) Asking(f func(mesh.Nonce, fault.Msg)) { a.Do(func() { a.onJoin = f }) }

// Step gives the machine an event at once. On the loop thread only (inside Do).
func (a *Agent) Step(ev fault.Event) { a.step(ev) }

func (a *Agent) learn(ms []fault.Member) {
	for _, m := range ms {
		a.ids[m.Nonce] = m.ID
		a.byID[m.ID] = m.Nonce
	}
}

// Frame is mesh.Handler's, like Died, Silent, Heard, Linked, Tick and Refused. It passes data frames to the Gate.
func (a *Agent) Frame(p Peer, f *device.Frame) {
	if f.Kind >= wire.KindData {
		a.gate.Frame(p, f)
		return
	}
	if f.Kind == wire.KindControl && f.Total != 0 {
		if f = a.join(p, f); f == nil {
			return
		}
	}
	if f.Kind == wire.KindControl && a.machine == nil && a.onJoin != nil {
		if msg, err := fault.ParseMsg(f.Payload); err == nil {
			a.onJoin(p.Nonce(), msg)
			switch msg.(type) {
			case fault.Welcome, fault.Refused, fault.Stale:
				return
			}
		}
	}
	if a.over {
		return
	}
	if a.machine == nil {
		if a.kept[p.Nonce()] += len(f.Payload) + demux.FrameCost; a.kept[p.Nonce()] > a.gate.Limit {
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

// join puts a control message of several frames together; nil: it is not whole yet.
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
	if b = append(b, f.Payload...); uint64(len(b)) < f.Total {
		a.parts[p.Nonce()] = b
		return nil
	}
	delete(a.parts, p.Nonce())
	g := device.Frame{Header: f.Header}
	g.Payload, g.Offset, g.Total = b, 0, 0
	return &g
}

// forget drops all that is kept of a process.
func (a *Agent) forget(n mesh.Nonce) {
	if p := a.peers[n]; p != nil {
		p.Forget() // and its memory
	}
	delete(a.peers, n)
	delete(a.died, n)
	delete(a.silent, n)
	a.gate.Drop(n)
	delete(a.kept, n)
	delete(a.parts, n)
}

// Died: see Frame.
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

// Silent: see Frame.
func (a *Agent) Silent(p Peer) {
	a.silent[p.Nonce()] = true
	if id, ok := a.ids[p.Nonce()]; ok && a.machine != nil {
		a.log.Info("a member on another host missed its heartbeats", "slot", id.Slot, "inc", id.Inc)
		a.reportSilence(p, id)
	}
}

// Heard: see Frame.
func (a *Agent) Heard(p Peer) {
	delete(a.silent, p.Nonce())
	if id, ok := a.ids[p.Nonce()]; ok && a.machine != nil {
		a.step(fault.Heard{ID: id})
	}
}

// Refused: see Frame. A member that lives and does not know us any more has installed a view without us; what
// it sent to tell us was lost with the connection, because we did not read for so long.
func (a *Agent) Refused(p Peer, why error) {
	if a.machine == nil && a.onJoin != nil { // it was let in and dropped again, before it heard of either
		a.refused = append(a.refused, func() { a.Refused(p, why) }) // it may have begun before it looks at the answer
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

// Linked: see Frame.
func (a *Agent) Linked(p Peer) { a.peers[p.Nonce()] = p }

// Tick: see Frame.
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
		}
		a.gone = a.gone[1:]
	}
	if a.machine != nil && len(a.gone) > 0 && (next == 0 || a.gone[0].at+keepGone < next) {
		next = a.gone[0].at + keepGone
	}
	if a.timer != 0 && (next == 0 || a.timer < next) {
		next = a.timer
	}
	return next
}

// step gives the machine an event and carries out what it asks for. An answer that it wants is the next event, after all
// effects of this one, in their order.
func (a *Agent) step(ev fault.Event) {
	if a.machine == nil || a.over {
		return
	}
	a.run(a.tape.Step(a.machine, a.m.Now(), ev))
}

// end stops the machine and the data frames.
func (a *Agent) end() {
	a.over = true
	a.gate.Close()
}

func (a *Agent) run(effs []fault.Effect) {
	if a.gate.Watch = nil; a.machine.AwaitsAnswers() {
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
	case fault.Close: // before any other answer: nothing may be decided in between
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
		for _, m := range e.Joined { // it may have ended before it was a member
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
		} // what a lost link costs is evidence, which the mesh reports
	}
}

// SendTo sends a message to a peer that is not a member, or to a member as a joiner.
func (a *Agent) SendTo(n mesh.Nonce, msg fault.Msg) {
	a.Do(func() { a.send(fault.Send{Nonce: n, Msg: msg}) })
}
