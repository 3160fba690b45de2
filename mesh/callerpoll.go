package mesh

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
)

// When the event loop receives a frame for a waiting caller, the two thread switches take longer than the frame's transit. A caller that
// expects a frame soon may therefore poll the data links itself. These links are in an epoll of their own, nested in the loop's, which does
// not wake the loop while a caller polls. The loop still reads them whenever it wakes for another reason.
//
// While a caller polls, it replaces the loop as the reader of those links. Data frames and membership messages share one ordered link, so
// the reader must deliver both, under loop.runMu. If the kernel deschedules a caller while it delivers or sends frames, the loop therefore
// has to wait. A second connection for data would avoid that, but its frames could overtake a view change.

// Attend(true) announces that the caller will call Poll continuously, so that incoming data need not wake the event loop. Attend(false)
// ends that. In between, the caller must not sleep or run application code. Several callers may attend at once.
func (m *Mesh) Attend(on bool) {
	l := m.loop
	l.epollMu.Lock()
	defer l.epollMu.Unlock()
	if !on {
		l.linger.streak = 0
		l.removePoller()
		return
	}
	if l.pollers.Add(1) > 1 {
		return
	}
	l.linger.streak++
	if m.Now()-l.linger.leftAt > lingerGap {
		l.linger.streak = 0
	}
	if !l.linger.on.Swap(false) {
		l.setDataEvents(0)
	}
}

// Taking the data links from the event loop and giving them back costs two epoll_ctl calls, which is 12% of an 8-byte all_reduce. So a
// caller lingers: it keeps the links between operations, if it has started its next operation within lingerGap, lingerStreak times in a
// row. A timer gives the links back after at most lingerFor, so that frames do not stay unread while the program computes. A busy caller
// stops or postpones that timer when half of its time is over, because each wake-up of the loop costs several thread switches.
const (
	lingerGap    = 50 * time.Microsecond
	lingerStreak = 8
	lingerFor    = 2 * time.Millisecond
)

// linger is the state for keeping the data links between operations. loop.epollMu guards it.
type linger struct {
	on        atomic.Bool  // a caller lingers: nobody polls the data links, and yet their data does not wake the loop
	timer     int          // a timerfd that ends the lingering
	expiresAt atomic.Int64 // when the timer fires; 0 while it is stopped
	streak    int
	leftAt    time.Duration
}

// Linger is like Attend(false), for a caller whose wait has succeeded and that may soon attend again. It may leave the data links
// unwatched. The next frame then stays unread for up to two milliseconds, unless a caller attends, sends or calls Expect, or the event
// loop wakes for another reason.
func (m *Mesh) Linger() { m.linger(lingerStreak) }

// Pause is like Linger, for a caller that is certain to attend again, so it always leaves the data links unwatched.
func (m *Mesh) Pause() { m.linger(0) }

func (m *Mesh) linger(streak int) {
	l, g := m.loop, &m.loop.linger
	l.epollMu.Lock()
	defer l.epollMu.Unlock()
	g.on.Store(g.streak >= streak && l.pollers.Load() == 1 && l.event >= 0)
	g.leftAt = m.Now() // read the clock after setting on, so that the loop sees on whenever the timer expires later than this time
	if g.on.Load() && g.expiresSoon(g.leftAt) {
		g.expiresAt.Store(int64(g.leftAt + lingerFor))
		g.on.Store(host.TimerfdSet(g.timer, lingerFor) == nil)
	}
	l.removePoller()
}

func (g *linger) expiresSoon(now time.Duration) bool {
	return time.Duration(g.expiresAt.Load())-now < lingerFor/2
}

// stopLingerTimer keeps the timer from waking the loop while a caller polls.
func (l *loop) stopLingerTimer(now time.Duration) {
	g := &l.linger
	if g.expiresAt.Load() == 0 || !g.expiresSoon(now) {
		return
	}
	l.epollMu.Lock()
	defer l.epollMu.Unlock()
	if !g.on.Load() && l.event >= 0 {
		g.expiresAt.Store(0)
		_ = host.TimerfdSet(g.timer, 0)
	}
}

// Expect announces that a caller waits for a frame without polling. It ends the effect of Linger, and has the mesh look
// for peers that dump core.
func (m *Mesh) Expect() {
	m.loop.dumps.want(m.loop)
	m.loop.endLinger()
}

func (l *loop) endLinger() {
	if l.linger.on.Load() {
		l.epollMu.Lock()
		defer l.epollMu.Unlock()
		if l.linger.on.Swap(false) {
			l.setDataEvents(host.ReadyIn)
		}
	}
}

func (l *loop) removePoller() {
	if l.pollers.Add(-1) == 0 && !l.linger.on.Load() {
		l.setDataEvents(host.ReadyIn)
	}
	if l.backlogged.Load() {
		l.wake()
	}
}

// setDataEvents sets which events of the data links wake the loop. The caller holds epollMu.
func (l *loop) setDataEvents(want host.Ready) {
	if l.event < 0 {
		return
	}
	if err := l.ep.Mod(l.data.FD(), want, tokenData); err != nil {
		l.m.log.Error("mesh: epoll", "error", err)
	}
	if want != 0 && l.hubs.arm() {
		l.wake()
	}
}

// Poll delivers the frames that have arrived on the data links to the Handler, on the calling thread, and writes what Send has left
// queued. It reads about one large frame from each link, and does not block. It returns false if there was nothing to do, or if another
// thread is reading the links.
func (m *Mesh) Poll() bool {
	l, now := m.loop, m.Now()
	l.stopLingerTimer(now)
	if l.readsDirectly.Load() {
		return l.pollDirectly(now)
	}
	var room [16]host.Event
	l.epollMu.RLock()
	evs := l.data.Peek(&room)
	l.epollMu.RUnlock()
	return (l.hubs.poll() || len(evs) > 0 || l.backlogged.Load()) && l.pollInCaller(evs)
}

// maxDirectLinks is the number of data links up to which a caller reads each socket without asking epoll first. A frame then costs one
// system call. With more links, one call of epoll is cheaper than the reads that find nothing.
const maxDirectLinks = 4

// setDataPeers records the peers whose links are in the epoll for data.
func (l *loop) setDataPeers(peers []*Peer) {
	l.dataPeers = peers
	l.readsDirectly.Store(len(peers) <= maxDirectLinks && l.m.rails == nil && l.m.cfg.Wrap == nil)
}

// pollDirectly is Poll for a process that has few data links, all of which are sockets.
func (l *loop) pollDirectly(now time.Duration) (moved bool) {
	if !l.beginInCaller(now) {
		return false
	}
	defer l.endInCaller()
	for _, p := range l.dataPeers {
		in, out := p.base.Bytes()
		l.poll(p)
		newIn, newOut := p.base.Bytes()
		moved = moved || newIn != in || newOut != out
	}
	l.pollBacklogs()
	return moved
}

// beginInCaller takes runMu for a polling caller, unless another thread holds it.
func (l *loop) beginInCaller(now time.Duration) bool {
	if !l.runMu.TryLock() {
		return false
	}
	l.needsTick, l.inCaller, l.heartbeat.now = false, true, max(now, l.heartbeat.now)
	return true
}

func (l *loop) endInCaller() {
	l.inCaller = false
	if l.needsTick {
		l.wake()
	}
	l.runMu.Unlock()
}

// pollInCaller does the loop's work for the data links on the calling thread. It returns false if another thread holds runMu.
func (l *loop) pollInCaller(evs []host.Event) bool {
	if !l.beginInCaller(l.m.Now()) {
		return false
	}
	defer l.endInCaller()
	l.pollReady(evs)
	l.pollRails()
	l.pollBacklogs()
	return true
}

// PollRDMA is like Poll, but checks only the links on rails, and needs no Attend. The caller may run application code between two calls.
// Polling gets the caller its frames sooner than the interrupt that wakes the event loop. It leaves that interrupt armed, so a frame that
// arrives between two calls still wakes the loop.
func (m *Mesh) PollRDMA() bool { return m.loop.hubs.poll() && m.loop.pollInCaller(nil) }

func (l *loop) pollData() {
	evs, err := l.data.Wait(0)
	if err != nil {
		l.m.log.Error("mesh: epoll", "error", err)
	}
	if len(evs) > 0 {
		l.heartbeat.now = l.m.Now()
	}
	l.pollReady(evs)
}

func (l *loop) pollReady(evs []host.Event) {
	for _, e := range evs {
		id, kind := e.Token>>tokenBits, e.Token&(1<<tokenBits-1)
		if kind == tokenHub {
			l.hubs.acknowledge(id)
		} else if p := l.byID[id]; p != nil {
			l.readRailSocket(p)
			l.poll(p)
		}
	}
}

func (l *loop) pollBacklogs() {
	if !l.backlogged.Load() {
		return
	}
	l.mu.Lock()
	l.spareBacklogs, l.backlogs = l.backlogs, l.spareBacklogs[:0]
	l.backlogged.Store(false)
	l.mu.Unlock()
	for _, p := range l.spareBacklogs {
		p.inBacklogs.Store(false)
		l.poll(p)
	}
	clear(l.spareBacklogs)
}
