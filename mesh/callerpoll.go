package mesh

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
)

// A frame that the loop receives for a caller who waits costs two changes of thread, which take longer than the frame's way. So a
// caller who expects one soon may read the links that carry data itself, in the loop's place. They have an epoll of their own inside
// the loop's, which does not wake the loop meanwhile. It still reads them at each turn that it takes for another reason, and waits
// for a caller only while that one delivers frames, as it does for one that sends on a link.

// Attend says that the caller calls Poll again and again from now on (true), or that it does not any more (false). It must not
// sleep, or run code of the program, in between. Several may attend at once.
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
	if l.linger.streak++; m.Now()-l.linger.leftAt > lingerGap {
		l.linger.streak = 0
	}
	if !l.linger.on.Swap(false) {
		l.setDataEvents(0)
	}
}

// To take the links from the loop and give them back is a tenth of a small operation. So a caller who has come back at once, again
// and again, keeps them. A timer gives them back if it stays away; it is put off before it rings, and so wakes nobody meanwhile.
const (
	lingerGap    = 50 * time.Microsecond
	lingerStreak = 8
	lingerFor    = 500 * time.Microsecond
)

// linger is guarded by loop.epolls.
type linger struct {
	on                atomic.Bool // nobody attends, and data does not wake the loop
	timer             int         // timerfd
	streak            int
	leftAt, expiresAt time.Duration
}

// Linger is Attend(false) for a caller who has what it waited for. What comes next may lie unread for half a millisecond, unless
// somebody attends, sends, or calls Expect.
func (m *Mesh) Linger() {
	l, g := m.loop, &m.loop.linger
	l.epollMu.Lock()
	defer l.epollMu.Unlock()
	g.on.Store(g.streak >= lingerStreak && l.pollers.Load() == 1 && l.event >= 0)
	g.leftAt = m.Now() // afterwards: the loop sees on if the timer rings later than this
	if g.on.Load() && g.expiresAt-g.leftAt < lingerFor/4 {
		g.expiresAt = g.leftAt + lingerFor
		g.on.Store(host.TimerfdSet(g.timer, lingerFor) == nil)
	}
	l.removePoller()
}

// Expect says that somebody waits for a frame without attending.
func (m *Mesh) Expect() {
	if l := m.loop; l.linger.on.Load() {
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

// wakeFor sets what of the links that carry data wakes the loop; epolls is held.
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

// Poll gives the Handler what has come over the links that carry data, on the calling thread, unless another is at it. It does not
// block, takes about one large frame of each link, writes what Send has left, and says whether a link had something.
func (m *Mesh) Poll() bool {
	l := m.loop
	var room [16]host.Event
	l.epollMu.RLock()
	evs := l.data.Peek(&room)
	l.epollMu.RUnlock()
	return (l.hubs.poll() || len(evs) > 0 || l.backlogged.Load()) && l.pollInCaller(evs)
}

// turnBriefly takes the loop's turn for the links that carry data, unless somebody has it.
func (l *loop) pollInCaller(evs []host.Event) bool {
	if !l.runMu.TryLock() {
		return false
	}
	defer l.runMu.Unlock()
	l.needsTick, l.inCaller, l.heartbeat.now = false, true, l.m.Now()
	l.pollReady(evs)
	l.pollRails()
	l.pollBacklogs()
	if l.inCaller = false; l.needsTick {
		l.wake()
	}
	return true
}

// PollRDMA is Poll for the links on rails alone, and needs no Attend. It is for a caller who waits, and may run code of the program
// between two calls: it gets the frames without waiting for the interrupt that wakes the loop. It leaves that interrupt to the
// loop, because only the loop and the end of an Attend arm a hub again.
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
