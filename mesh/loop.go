package mesh

import (
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
)

// loop is the event loop: the one thread that waits for all events of the mesh.
//
// runMu guards all fields that are not atomic, unless their comments name another lock. It also serializes the calls of the Handler. The
// loop's thread holds it except while it waits in epoll. A polling caller may take it during that wait (callerpoll.go).
type loop struct {
	m          *Mesh
	h          Handler
	ep         *host.Epoll
	data       *host.Epoll // a second epoll, nested in ep, for the links whose data does not travel through shared memory
	event      int         // an eventfd that wakes the loop
	watch      *host.DeathWatch
	iterations *atomic.Uint64
	done       chan struct{}

	woken  atomic.Bool // the eventfd has been signalled, and the loop has not read it yet
	mu     sync.Mutex
	todo   []func()
	ending bool

	backlogs   []*Peer     // peers whose links have unwritten frames; guarded by mu
	backlogged atomic.Bool // backlogs is not empty

	pollers       atomic.Int32 // callers that are between Attend(true) and Attend(false)
	readsDirectly atomic.Bool  // polling callers need no epoll (maxDirectLinks)
	epollMu       sync.RWMutex // guards linger, and keeps the method free from closing descriptors that polling callers use
	linger        linger
	runMu         sync.Mutex
	inCaller      bool // a polling caller holds runMu
	needsTick     bool // the Handler has received something other than an operation's data or a message, so its Tick must run

	hubs         hubs
	ready        []uint64 // the IDs of the peers whose pipes have had events
	warnedOfRail bool

	byID          map[uint64]*Peer
	evicted       map[uint64]*Peer // forgotten peers that may still watch one of our death words
	remotePeers   []*Peer          // peers that need heartbeats
	dataPeers     []*Peer          // peers whose data does not travel through shared memory; the slice is replaced, and never modified
	spareBacklogs []*Peer          // swapped with backlogs, to avoid allocations
	tick          time.Duration
	heartbeat     heartbeater
	dumps         dumpWatch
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
	l.ep, err = host.EpollCreate(128)
	if err != nil {
		return nil, fmt.Errorf("mesh: %w", err)
	}
	l.event, err = host.NewEventfd()
	if err == nil {
		err = l.ep.Add(l.event, host.ReadyIn, tokenEvent)
	}
	if err == nil {
		l.data, err = host.EpollCreate(128)
		if err == nil {
			l.hubs.epoll = l.data
			err = l.ep.Add(l.data.FD(), host.ReadyIn, tokenData)
		}
	}
	if err == nil {
		l.linger.timer, err = host.NewTimerfd()
		if err == nil {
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
		l.mu.Lock() // the lock keeps the method free from closing the eventfd meanwhile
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
	// The loop almost always sleeps, but when it wakes, other threads are waiting for it. Asking for a short time slice gets it scheduled
	// sooner, without giving it more CPU time. A lower nice value would need a privilege, and would take time from other threads.
	if err := host.SchedPrompt(); err != nil {
		l.m.log.Info("mesh: cannot raise the scheduling priority of the event loop", "error", err)
	}
	words := l.m.seg.deathRegion()
	robust, err := host.RegisterRobust(words, deathWords)
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		l.m.log.Warn("mesh: no robust futex list; peers will detect this process's death later", "error", err)
	}
	defer func() { // mark the death words, so that peers on this host see a closed mesh as a dead process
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
	l.endLinger()
	if len(evs) > 0 {
		l.dumps.wanted.Store(true)
	}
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
	l.dumps.run(l)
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
	for _, at := range [...]time.Duration{l.heartbeat.next, l.dumps.next} {
		if at > 0 && (next == 0 || at < next) {
			next = at
		}
	}
	d := time.Duration(-1)
	if next > 0 {
		d = max(next-l.m.Now(), 0)
	}
	if l.m.cfg.Wrap != nil && len(l.byID) > 0 && (d < 0 || d > 2*time.Millisecond) {
		d = 2 * time.Millisecond // a link wrapped by Config.Wrap may hold frames back, and does not say for how long, so poll it
	}
	return d
}
