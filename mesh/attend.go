package mesh

import "github.com/serry-project/serry/device/host"

// A frame that the loop receives for a caller who waits costs two changes of thread, which take longer than the frame's way. So a
// caller who expects one soon may read the links that carry data itself, in the loop's place. They have an epoll of their own inside
// the loop's, which does not wake the loop meanwhile. It still reads them at each turn that it takes for another reason, and waits
// for a caller only while that one delivers frames, as it does for one that sends on a link.

// Attend says that the caller calls Poll again and again from now on (true), or that it does not any more (false). It must not
// sleep, or run code of the program, in between. Several may attend at once.
func (m *Mesh) Attend(on bool) {
	l := m.lp
	l.epolls.Lock()
	defer l.epolls.Unlock()
	want, change := host.Ready(0), false
	if on {
		change = l.attended.Add(1) == 1
	} else {
		want, change = host.ReadyIn, l.attended.Add(-1) == 0
	}
	if change && l.event >= 0 {
		if err := l.ep.Mod(l.data.FD(), want, tokenData); err != nil {
			m.log.Error("mesh: epoll", "error", err)
		}
	}
	if !on && l.backlogged.Load() {
		l.wake()
	}
}

// Poll gives the Handler what has come over the links that carry data, on the calling thread, unless another is at it. It does not
// block, takes about one large frame of each link, writes what Send has left, and says whether a link had something.
func (m *Mesh) Poll() bool {
	l := m.lp
	var room [16]host.Event
	l.epolls.RLock()
	evs := l.data.Peek(&room)
	l.epolls.RUnlock()
	if len(evs) == 0 && !l.backlogged.Load() || !l.turning.TryLock() {
		return false
	}
	defer l.turning.Unlock()
	l.stirred, l.brief, l.beat.now = false, true, m.Now()
	l.pollReady(evs)
	l.pollBacklogs()
	if l.brief = false; l.stirred {
		l.wake()
	}
	return true
}

func (l *loop) pollData() {
	evs, err := l.data.Wait(0)
	if err != nil {
		l.m.log.Error("mesh: epoll", "error", err)
	}
	if len(evs) > 0 {
		l.beat.now = l.m.Now()
	}
	l.pollReady(evs)
}

func (l *loop) pollReady(evs []host.Event) {
	for _, e := range evs {
		if p := l.byID[e.Token>>tokenBits]; p != nil {
			l.poll(p)
		}
	}
}

func (l *loop) pollBacklogs() {
	if !l.backlogged.Load() {
		return
	}
	l.mu.Lock()
	l.polls, l.backlogs = l.backlogs, l.polls[:0]
	l.backlogged.Store(false)
	l.mu.Unlock()
	for _, p := range l.polls {
		p.dirty.Store(false)
		l.poll(p)
	}
	clear(l.polls)
}
