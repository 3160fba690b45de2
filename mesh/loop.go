package mesh

import (
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/stream"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// loop is the event loop: the one thread that waits for all events of the mesh.
//
// runMu guards the fields that name no other lock and are not atomic, and serializes the calls of the Handler. The loop's thread holds it
// except while it waits in epoll. A polling caller may take it during that wait (callerpoll.go).
type loop struct {
	m          *Mesh
	h          Handler
	ep         *host.Epoll
	data       *host.Epoll // nested in ep: the links whose data does not travel through shared memory
	event      int         // eventfd
	watch      *host.DeathWatch
	iterations *atomic.Uint64
	done       chan struct{}

	woken  atomic.Bool // event was signalled and has not been drained
	mu     sync.Mutex
	todo   []func()
	ending bool

	backlogs   []*Peer     // peers whose links have unwritten frames; guarded by mu
	backlogged atomic.Bool // backlogs is not empty

	pollers   atomic.Int32 // callers that are between Attend(true) and Attend(false)
	epollMu   sync.RWMutex // guards linger, and keeps free from closing descriptors that pollers use
	linger    linger
	runMu     sync.Mutex
	inCaller  bool // a polling caller holds runMu
	needsTick bool // the Handler has received something other than the data of an operation

	hubs         hubs
	ready        []uint64 // the peers whose pipes have had events
	warnedOfRail bool

	byID          map[uint64]*Peer
	evicted       map[uint64]*Peer // forgotten peers that may still watch one of our death words
	remotePeers   []*Peer          // peers that need heartbeats
	spareBacklogs []*Peer          // swapped with backlogs, to avoid allocations
	tick          time.Duration
	heartbeat     heartbeater
	ended         bool
	spareTodo     []func() // swapped with todo, to avoid allocations
}

// The low tokenBits of an epoll token hold one of these kinds. The higher bits hold the ID of a peer or a hub.
const (
	tokenEvent = 0
	tokenLink  = 1
	tokenPidfd = 2
	tokenData  = 3
	tokenHub   = 4
	tokenBits  = 3
)

func newLoop(m *Mesh) (*loop, error) {
	l := &loop{m: m, byID: map[uint64]*Peer{}, evicted: map[uint64]*Peer{}, event: -1, linger: linger{timer: -1}, done: make(chan struct{}), iterations: host.Word64(m.seg.Bytes(), offIterations)}
	var err error
	if l.ep, err = host.EpollCreate(128); err != nil {
		return nil, fmt.Errorf("mesh: %w", err)
	}
	if l.event, err = host.NewEventfd(); err == nil {
		err = l.ep.Add(l.event, host.ReadyIn, tokenEvent)
	}
	if err == nil {
		if l.data, err = host.EpollCreate(128); err == nil {
			l.hubs.epoll = l.data
			err = l.ep.Add(l.data.FD(), host.ReadyIn, tokenData)
		}
	}
	if err == nil {
		if l.linger.timer, err = host.NewTimerfd(); err == nil {
			err = l.ep.Add(l.linger.timer, host.ReadyIn|host.ReadyEdge, tokenData)
		}
	}
	if err == nil {
		l.watch, err = host.NewDeathWatch(l.onDeathWord)
	}
	if err != nil {
		l.free()
		return nil, fmt.Errorf("mesh: %w", err)
	}
	return l, nil
}

func (l *loop) free() {
	l.epollMu.Lock()
	defer l.epollMu.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ending = true
	if l.event >= 0 {
		closeFd(l.event)
		l.event = -1
		_ = l.ep.Close()
	}
	if l.linger.timer >= 0 {
		closeFd(l.linger.timer)
		l.linger.timer = -1
	}
	if l.data != nil {
		_ = l.data.Close()
	}
}

// wake makes the loop run an iteration. Any goroutine may call it.
func (l *loop) wake() {
	if !l.woken.Swap(true) {
		l.mu.Lock() // keeps free from closing event
		if l.event >= 0 {
			_ = host.EventfdSignal(l.event)
		}
		l.mu.Unlock()
	}
}

// do queues fn to run on the loop. It returns false if the loop has ended.
func (l *loop) do(fn func()) bool {
	l.mu.Lock()
	if l.ending {
		l.mu.Unlock()
		return false
	}
	l.todo = append(l.todo, fn)
	l.mu.Unlock()
	l.wake()
	return true
}

// onDeathWord is called on a thread of the DeathWatch when a peer's death word has been marked.
func (l *loop) onDeathWord(id uint64) {
	l.do(func() {
		if p := l.byID[id]; p != nil {
			l.reportDeath(p, DeathMarked)
		}
		l.releaseEvicted(l.evicted[id])
	})
}

func (l *loop) start(h Handler) error {
	l.h = h
	ready := make(chan error)
	go l.run(ready)
	return <-ready
}

func (l *loop) run(ready chan<- error) {
	defer bug.Caught()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	defer close(l.done)
	// The loop sleeps almost always, and other threads wait for it when it wakes. A short time slice gets it scheduled sooner without
	// giving it more CPU. A lower nice value would need a privilege, and take time from others.
	if err := host.SchedPrompt(); err != nil {
		l.m.log.Info("mesh: cannot raise the scheduling priority of the event loop", "error", err)
	}
	words := l.m.seg.deathRegion()
	robust, err := host.RegisterRobust(words, deathWords)
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		l.m.log.Warn("mesh: no robust futex list; peers will detect this process's death later", "error", err)
	}
	defer func() { // peers on this host must see a closed mesh as a dead process
		if robust != nil {
			robust.Close()
		}
		for i := range deathWords {
			w := host.RobustWord(words, i)
			w.Store(closedWord)
			_, _ = host.FutexWake(w, 1)
		}
	}()
	ready <- nil
	l.runMu.Lock() // stays locked after the last iteration, so that no caller reads the links
	for !l.ended {
		l.iterate()
	}
}

// closedWord is the value that the kernel writes to a death word when its owner dies (FUTEX_OWNER_DIED).
const closedWord = 0x40000000

// iterate waits for events, handles them, and calls Handler.Tick.
func (l *loop) iterate() {
	timeout := l.timeout()
	l.runMu.Unlock()
	evs, err := l.ep.Wait(timeout)
	l.runMu.Lock()
	if err != nil {
		l.m.log.Error("mesh: the event loop cannot poll", "error", err)
		time.Sleep(time.Millisecond)
	}
	l.iterations.Add(1)
	now := l.m.Now()
	l.heartbeat.discountDelay(l, now)
	data := l.pollers.Load() > 0 || l.linger.on.Load()
	l.m.Expect()
	for _, e := range evs {
		data = data || e.Token == tokenData
		if e.Token == tokenEvent {
			_, _ = host.EventfdDrain(l.event)
			l.woken.Store(false)
		}
	}
	l.runTodo()
	if data {
		l.pollData()
	}
	if l.hubs.arm() {
		l.pollRails()
	}
	for _, e := range evs {
		p := l.byID[e.Token>>tokenBits]
		if p == nil {
			l.releaseEvicted(l.evicted[e.Token>>tokenBits])
			continue
		}
		switch e.Token & (1<<tokenBits - 1) {
		case tokenLink:
			l.poll(p)
		case tokenPidfd:
			l.reportDeath(p, DeathExited)
		}
	}
	l.pollBacklogs()
	if l.m.cfg.Wrap != nil {
		for _, p := range l.byID {
			l.poll(p)
		}
	}
	l.heartbeat.run(l)
	if !l.ended {
		l.tick = l.h.Tick(l.m.Now())
	}
}

func (l *loop) runTodo() {
	l.mu.Lock()
	todo := l.todo
	l.todo = l.spareTodo[:0]
	l.mu.Unlock()
	for i, fn := range todo {
		fn()
		todo[i] = nil
	}
	l.spareTodo = todo
}

// timeout returns how long the loop may sleep. A negative value means no limit.
func (l *loop) timeout() time.Duration {
	next := l.tick
	if b := l.heartbeat.next; b > 0 && (next == 0 || b < next) {
		next = b
	}
	d := time.Duration(-1)
	if next > 0 {
		d = max(next-l.m.Now(), 0)
	}
	if l.m.cfg.Wrap != nil && len(l.byID) > 0 && (d < 0 || d > 2*time.Millisecond) {
		d = 2 * time.Millisecond // a wrapper may delay frames, and does not say for how long
	}
	return d
}

// attach gives p's link the connection that a handshake has made. If pipe is not nil, it carries the frames.
func (l *loop) attach(p *Peer, fds []int, pipe *rdmapipe.Pipe, peerHas, gen uint64, dialler bool) {
	var rail *railConn
	var err error
	if pipe != nil {
		rail = &railConn{Pipe: pipe, sock: fds[0], closing: &l.hubs.closing}
		err = p.base.AttachPipe(rail, peerHas, gen)
	} else {
		err = p.base.Attach(fds[0], peerHas, gen, fds[1:]...)
	}
	if err != nil {
		if err != stream.ErrStale {
			l.m.log.Warn("mesh: cannot resume a link", "peer", p.name, "error", err)
		}
		if p.started {
			l.onDisconnect(p)
		} else if err == stream.ErrStale {
			l.onDisconnect(p) // the newer handshake may fail
		}
		return
	}
	p.cancelReplacement()
	p.dialer.Store(dialler)
	l.setRail(p, rail)
	p.attachedAt = l.m.Now()
	if p.ended.Load() {
		p.base.Close()
		return
	}
	l.byID[p.id] = p
	if !l.register(p) {
		return
	}
	if !p.started {
		p.started = true
		p.liveness = liveness{limit: l.m.cfg.HeartbeatLimit, heard: p.attachedAt, data: p.attachedAt}
		if p.mem != nil {
			l.startWatch(p)
		} else {
			l.remotePeers = append(l.remotePeers, p)
			l.heartbeat.start(l)
		}
		l.m.log.Info("mesh: linked", "peer", p.name, "link", p.link.Caps().Name, "why", p.linkReason)
		l.h.Linked(p)
		close(p.linked)
	} else {
		l.m.log.Info("mesh: reconnected", "peer", p.name, "link", p.link.Caps().Name, "rdma", rail != nil)
		if p.periods > 0 || p.Health().Faint {
			p.reconnectRemote()
		}
	}
	l.poll(p)
}

func (l *loop) startWatch(p *Peer) {
	if p.mem.watch != noWatcher {
		if err := l.watch.Add(p.id, host.RobustWord(p.mem.death, int(p.mem.watch))); err != nil {
			l.m.log.Warn("mesh: cannot watch a peer's robust futex", "peer", p.name, "error", err)
		}
	}
	if p.mem.pidfd >= 0 {
		if err := l.ep.Add(p.mem.pidfd, host.ReadyIn, p.id<<tokenBits|tokenPidfd); err != nil {
			l.m.log.Warn("mesh: cannot watch a peer's pidfd", "peer", p.name, "error", err)
		}
	}
}

// register adds a new connection to epoll, or updates whether epoll waits for it to be writable. It returns false if the link has no
// connection.
func (l *loop) register(p *Peer) bool {
	n, write := p.base.Attached(), p.base.Pending()
	rail := p.rail.conn.Load()
	write = write && rail == nil // on a rail, the hub reports when there is room
	if n == p.polledConn && write == p.polledWrite {
		return true
	}
	want := host.ReadyIn | host.ReadyPeerClosed
	if write {
		want |= host.ReadyOut
	}
	ep := l.data
	if p.useShm {
		ep = l.ep
	}
	var err error
	watch := func(fd int) {
		if n == p.polledConn {
			err = ep.Mod(fd, want, p.id<<tokenBits|tokenLink)
		} else {
			err = ep.Add(fd, want, p.id<<tokenBits|tokenLink)
		}
	}
	ok := rail == nil && p.base.WithFd(watch) || rail != nil && rail.withSocket(watch)
	if err != nil {
		l.m.log.Error("mesh: epoll", "peer", p.name, "error", err)
	}
	if ok {
		p.polledConn, p.polledWrite = n, write
	}
	return ok
}

// poll reads and writes what it can on one link without blocking, and then acts on the link's state.
func (l *loop) poll(p *Peer) {
	if p.ended.Load() || !p.started || p.failed {
		return
	}
	var err error
	if l.inCaller && p.link == p.base {
		_, err = p.base.PollBriefly(p.deliver)
	} else {
		_, err = p.link.Poll(p.deliver)
	}
	if in, _ := p.base.Bytes(); in != p.bytesIn && p.mem == nil && p.link == p.base && !p.ended.Load() {
		p.bytesIn = in
		p.onData(l.heartbeat.now)
		l.heartbeat.clearSilent(l, p)
	}
	switch {
	case p.ended.Load(): // the handler has forgotten the peer while handling a frame
	case p.saidBye:
		l.reportDeath(p, DeathClosed)
	case err != nil:
		p.failed = true
		l.m.log.Warn("mesh: link error", "peer", p.name, "error", err)
	case p.base.Down() != nil:
		l.onDisconnect(p)
	default:
		l.register(p)
		l.tuneLink(p)
		if c := p.rail.conn.Load(); c != nil && c.Unread() { // epoll does not report unread data on a rail
			p.requestPoll()
		}
	}
}

// onFrame dispatches a frame that a link has delivered.
func (l *loop) onFrame(p *Peer, f *device.Frame) {
	if p.saidBye || p.forgotten.Load() {
		return
	}
	l.needsTick = l.needsTick || f.Kind != wire.KindData && f.Kind != wire.KindHold && f.Kind != wire.KindStep && f.Kind != wire.KindGrant
	if f.Kind >= wire.KindData {
		p.rail.want()
	}
	if p.mem == nil {
		l.heartbeat.onFrame(l, p)
	}
	switch {
	case f.Kind >= wire.KindControl && f.World != l.m.cfg.World:
	case f.Kind >= wire.KindData && l.m.cfg.Data != nil:
		l.m.cfg.Data(p, f)
	case f.Kind >= wire.KindControl:
		l.h.Frame(p, f)
	case f.Kind == wire.KindGrant:
		p.grantFrame(f)
	case f.Kind == wire.KindHeartbeat && f.Op == opEcho:
		p.sendPadded(0)
	case f.Kind == wire.KindHello && f.Op == opBye:
		p.saidBye = true
	}
}

// opBye marks the last frame of a process that closes its mesh.
const opBye = 1

// reconnect drops the connection of a link, if it has one, and dials another.
func (l *loop) reconnect(p *Peer) {
	if !p.ended.Load() && p.base.Down() == nil {
		_, _ = p.base.Reset()
		l.onDisconnect(p)
	}
}

// onDisconnect handles a link without a connection. It reports the peer's death if that is proved, and otherwise starts a redial.
func (l *loop) onDisconnect(p *Peer) {
	if p.ended.Load() {
		return
	}
	if p.mem != nil && p.mem.ownerDead() {
		l.reportDeath(p, DeathUnplugged)
		return
	}
	if p.exited && p.base.Down() != nil {
		l.reportDeath(p, DeathReported)
		return
	}
	if p.base.Down() != nil {
		l.setRail(p, nil)
	}
	if p.cancelReplacement(); p.redialing {
		return
	}
	p.redialing = true
	l.m.log.Info("mesh: connection lost", "peer", p.name, "error", p.base.Down())
	first := time.Duration(0)
	if !p.dialer.Load() {
		first = 300 * time.Millisecond // the side that dialled the last connection goes first
	} else if l.m.Now()-p.attachedAt < time.Second || l.m.handshakePending(p) {
		first = 50 * time.Millisecond // a new connection may break at once again, or a handshake may be about to finish
	}
	l.m.spawn(func() { l.m.redial(p, first) })
}

// onRedialDone handles the end of a redial. An error means that the link is permanently lost.
func (l *loop) onRedialDone(p *Peer, err error) {
	p.redialing = false
	if err == nil {
		if p.base.Down() != nil {
			l.onDisconnect(p)
		}
		return
	}
	if p.ended.Load() || p.base.Down() == nil {
		return
	}
	p.base.Fail(fmt.Errorf("%w: %s: %w", device.ErrLost, p.name, err))
	if isForgotten(err) { // normal for a rank that is leaving; the handler reports a real eviction
		l.m.log.Info("mesh: a peer no longer counts this process as a member", "peer", p.name)
	} else {
		l.m.log.Warn("mesh: link permanently lost", "peer", p.name, "error", err)
	}
	if p.mem != nil && errors.Is(err, syscall.ECONNREFUSED) {
		// The process is alive, or its pidfd would have reported its exit first. It no longer listens, so its mesh is closed.
		l.reportDeath(p, DeathUnheard)
		return
	}
	if h, ok := l.h.(Refuser); ok && isForgotten(err) {
		h.Refused(p, err)
	}
}

// reportDeath delivers the remaining frames of p, and then calls Handler.Died. It does so at most once for a peer.
func (l *loop) reportDeath(p *Peer, why Death) {
	if p.ended.Load() || !p.started {
		return
	}
	if l.hubs.poll() {
		l.wake() // for the other links
	}
	for range 8 {
		if n, err := p.link.Poll(p.deliver); n == 0 || err != nil || p.ended.Load() {
			break
		}
	}
	if p.ended.Swap(true) {
		return
	}
	p.death.Store(uint32(why))
	p.dead.Store(true)
	p.base.Fail(fmt.Errorf("%w: %s is dead: %v", device.ErrLost, p.name, why))
	p.closeRemote()
	l.unwatch(p)
	p.release.Do(func() { l.m.seg.freeDeathWord(p.deathIndex) })
	l.m.log.Info("mesh: peer died", "peer", p.name, "why", why.String())
	l.needsTick = true
	l.h.Died(p)
}

// unwatch stops polling p's link and watching for its death.
func (l *loop) unwatch(p *Peer) {
	l.unlink(p)
	l.stopDeathWatch(p)
}

func (l *loop) unlink(p *Peer) {
	delete(l.byID, p.id)
	p.lifelines.close()
	p.rail.conn.Store(nil)
	for i, q := range l.remotePeers {
		if q == p {
			l.remotePeers = append(l.remotePeers[:i], l.remotePeers[i+1:]...)
			break
		}
	}
	if p.link != p.base {
		_ = p.link.Close()
	}
}

// stopDeathWatch stops watching p's pidfd and death word.
func (l *loop) stopDeathWatch(p *Peer) {
	if p.mem != nil && p.started {
		if p.mem.pidfd >= 0 {
			_ = l.ep.Del(p.mem.pidfd)
			p.mem.closePidfd()
		}
		l.watch.Remove(p.id)
	}
}

// drop is the loop's part of Forget. The process may still run and watch the death word that we assigned to it, so that word cannot be
// reused until the process has exited or closed its mesh. The loop keeps watching for that alone, which keeps the peer's segment mapped.
func (l *loop) drop(p *Peer) {
	if p.dead.Load() {
		return
	}
	l.unlink(p)
	if p.mem == nil || !p.started {
		return
	}
	l.evicted[p.id] = p
	if p.mem.ownerDead() { // it died between Forget and this call
		l.releaseEvicted(p)
	}
}

// releaseEvicted frees the death word of a forgotten peer that has exited or closed its mesh. p may be nil.
func (l *loop) releaseEvicted(p *Peer) {
	if p == nil {
		return
	}
	delete(l.evicted, p.id)
	l.stopDeathWatch(p)
	p.release.Do(func() { l.m.seg.freeDeathWord(p.deathIndex) })
}
