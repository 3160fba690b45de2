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

// loop is the one thread that waits for everything. Its fields without a lock belong to who holds turning: to it, but while it
// sleeps (attend.go).
type loop struct {
	m          *Mesh
	h          Handler
	ep         *host.Epoll
	data       *host.Epoll // inside ep: the links to those who share no memory with us
	event      int         // eventfd
	watch      *host.DeathWatch
	iterations *atomic.Uint64
	done       chan struct{}

	woken  atomic.Bool // event was signalled and not drained yet
	mu     sync.Mutex
	todo   []func()
	ending bool

	backlogs   []*Peer     // on whose links Send has left something; of mu
	backlogged atomic.Bool // there are some

	pollers   atomic.Int32 // callers who read data
	epollMu   sync.RWMutex // their use of the descriptors, against free
	linger    linger
	runMu     sync.Mutex
	inCaller  bool // a caller has the turn
	needsTick bool // the Handler was given more than data of operations, and needs a Tick

	hubs         hubs
	ready        []uint64 // the peers whose pipes have had events
	warnedOfRail bool

	byID          map[uint64]*Peer
	evicted       map[uint64]*Peer // forgotten, and perhaps still watching a death word of ours
	remotePeers   []*Peer          // peers that need heartbeats
	spareBacklogs []*Peer          // backlogs' other slice
	tick          time.Duration
	heartbeat     heartbeater
	ended         bool
	spareTodo     []func() // todo's other slice
}

// What an epoll token means: the id of a peer or a hub and, below, one of these.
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

// wake makes the loop turn, from any goroutine.
func (l *loop) wake() {
	if !l.woken.Swap(true) {
		l.mu.Lock() // against free
		if l.event >= 0 {
			_ = host.EventfdSignal(l.event)
		}
		l.mu.Unlock()
	}
}

// do makes the loop call fn soon. False: it has ended, and never will.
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

// marked is called on a thread of the DeathWatch.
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
	if err := host.SchedPrompt(); err != nil {
		l.m.log.Info("mesh: cannot raise the scheduling priority of the event loop", "error", err)
	}
	words := l.m.seg.deathRegion()
	robust, err := host.RegisterRobust(words, deathWords)
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		l.m.log.Warn("mesh: no robust futex list; peers will detect this process's death later", "error", err)
	}
	defer func() { // for the others of this host a closed mesh is a dead process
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
	l.runMu.Lock() // and kept at the end: nobody reads the links then
	for !l.ended {
		l.iterate()
	}
}

// closedWord is what the kernel leaves in a death word.
const closedWord = 0x40000000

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

// timeout is how long the loop may sleep.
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
		d = 2 * time.Millisecond // what holds frames back does not tell for how long
	}
	return d
}

// attach takes a connection that a handshake has made. If there is a pipe, that carries the frames.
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
			l.onDisconnect(p) // the newer one may come to nothing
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

// register tells the epoll of a new connection, or of a change in what is waited for. False: the connection is gone.
func (l *loop) register(p *Peer) bool {
	n, write := p.base.Attached(), p.base.Pending()
	rail := p.rail.conn.Load()
	write = write && rail == nil // its hub tells when there is room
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

// poll moves what can be moved on one link.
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
	case p.ended.Load(): // a frame made the handler forget it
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
		if c := p.rail.conn.Load(); c != nil && c.Unread() { // no descriptor says so
			p.requestPoll()
		}
	}
}

// frame takes what a link delivers.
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

// reconnect gives up the connection of a link, if it has one, and dials another.
func (l *loop) reconnect(p *Peer) {
	if !p.ended.Load() && p.base.Down() == nil {
		_, _ = p.base.Reset()
		l.onDisconnect(p)
	}
}

// lost looks at a link without a connection: the process is dead, or somebody has to dial.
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
		first = 300 * time.Millisecond // it is the other one's turn
	} else if l.m.Now()-p.attachedAt < time.Second || l.m.handshakePending(p) {
		first = 50 * time.Millisecond // whatever breaks it at once will do so again; a handshake that is under way may end
	}
	l.m.spawn(func() { l.m.redial(p, first) })
}

// redialled is the end of a redial. With an error, it has found out that there is nothing to come back to.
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
		// The process lives, or its pidfd would have said so first, but nobody listens: its mesh is closed.
		l.reportDeath(p, DeathUnheard)
		return
	}
	if h, ok := l.h.(Refuser); ok && isForgotten(err) {
		h.Refused(p, err)
	}
}

// died reports a death, once, after what the process had sent.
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

// unwatch ends all that the loop does for p.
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

// unguard ends the watch for its death.
func (l *loop) stopDeathWatch(p *Peer) {
	if p.mem != nil && p.started {
		if p.mem.pidfd >= 0 {
			_ = l.ep.Del(p.mem.pidfd)
			p.mem.closePidfd()
		}
		l.watch.Remove(p.id)
	}
}

// drop ends what Forget has begun. The process may live on and watch the death word that we gave it, so the word is not
// another's before this one has ended or closed its mesh: that alone is still watched for, and keeps its memory mapped.
func (l *loop) drop(p *Peer) {
	if p.dead.Load() {
		return
	}
	l.unlink(p)
	if p.mem == nil || !p.started {
		return
	}
	l.evicted[p.id] = p
	if p.mem.ownerDead() { // its mark came after Forget and before us
		l.releaseEvicted(p)
	}
}

// parted takes the death word back from a forgotten process that is no more; nil is nobody.
func (l *loop) releaseEvicted(p *Peer) {
	if p == nil {
		return
	}
	delete(l.evicted, p.id)
	l.stopDeathWatch(p)
	p.release.Do(func() { l.m.seg.freeDeathWord(p.deathIndex) })
}
