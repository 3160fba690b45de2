package sim

import (
	"iter"
	"math/rand/v2"
	"time"
)

// kernel is a virtual clock and the coroutines that it runs, one at a time, in the order of their events.
type kernel struct {
	now   time.Duration
	limit time.Duration // the time at which the run is ended
	n     uint64
	q     []event // a heap
	rnd   *rand.Rand
	cur   *thread
	turns int
	most  int // the limit on turns
}

// event resumes a thread or calls f at a given time. n orders the events of one time, so that runs are deterministic.
type event struct {
	at    time.Duration
	n     uint64
	t     *thread // the thread to resume, unless it has got a newer token since
	token uint64
	f     func()
}

func (e *event) before(o *event) bool { return e.at < o.at || e.at == o.at && e.n < o.n }

func (k *kernel) push(e event) {
	k.n++
	e.n = k.n
	q := append(k.q, event{})
	i := len(q) - 1
	for i > 0 {
		up := (i - 1) / 2
		if !e.before(&q[up]) {
			break
		}
		q[i] = q[up]
		i = up
	}
	q[i] = e
	k.q = q
}

func (k *kernel) pop() event {
	q := k.q
	first := q[0]
	last := len(q) - 1
	e := q[last]
	q[last] = event{}
	q = q[:last]
	k.q = q
	if last == 0 {
		return first
	}
	i := 0
	for {
		c := 2*i + 1
		if c >= last {
			break
		}
		if c+1 < last && q[c+1].before(&q[c]) {
			c++
		}
		if !q[c].before(&e) {
			break
		}
		q[i] = q[c]
		i = c
	}
	q[i] = e
	return first
}

// after runs f when d has passed.
func (k *kernel) after(d time.Duration, f func()) { k.push(event{at: k.now + max(d, 0), f: f}) }

// between returns a random duration from lo to hi.
func (k *kernel) between(lo, hi time.Duration) time.Duration {
	if hi <= lo {
		return lo
	}
	return lo + time.Duration(k.rnd.Uint64N(uint64(hi-lo)+1))
}

func (k *kernel) chance(p float64) bool { return k.rnd.Float64() < p }

// thread is a coroutine of a process.
type thread struct {
	*coroutine
	p         *proc
	f         func()
	token     uint64
	over      bool
	dies      bool
	futex     *word32Key // the word on which the thread sleeps
	futexBits uint32
	chs       [2]<-chan struct{} // the channels that it waits for in Await
}

// killed is the panic value that unwinds a thread of a dead process.
type killed struct{}

func (t *thread) run() {
	defer func() {
		t.over = true
		if r := recover(); r != nil && r != any(killed{}) {
			t.p.panicked(r)
		}
	}()
	if !t.dies {
		t.f()
	}
}

// kill unwinds the thread. It must not be the running thread.
func (t *thread) kill() {
	if t.over { // it has already panicked
		return
	}
	t.dies = true
	t.next()
}

// coroutine runs one thread at a time. It is reused by later threads and worlds, because creating one is expensive.
type coroutine struct {
	t     *thread
	next  func() (struct{}, bool)
	stop  func()
	yield func(struct{}) bool
}

func (k *kernel) spawn(p *proc, f func()) *thread {
	pl, t := p.w.pool, &thread{p: p, f: f}
	if n := len(pl.idle); n > 0 {
		t.coroutine, pl.idle = pl.idle[n-1], pl.idle[:n-1]
		t.coroutine.t = t
		return t
	}
	c := &coroutine{t: t}
	t.coroutine = c
	c.next, c.stop = iter.Pull(func(yield func(struct{}) bool) {
		for c.yield = yield; ; {
			c.t.run()
			c.t = nil
			pl.idle = append(pl.idle, c)
			if !yield(struct{}{}) {
				return
			}
		}
	})
	return t
}

// wake resumes a thread after d, and cancels any earlier wake-up of it.
func (k *kernel) wake(t *thread, d time.Duration) {
	t.token++
	k.push(event{at: k.now + max(d, 0), t: t, token: t.token})
}

// pause yields until the thread is woken.
func (t *thread) pause() {
	t.p.wakeWaiters()
	if !t.dies {
		t.yield(struct{}{})
	}
	if t.dies {
		panic(killed{})
	}
}

// sleep yields for d. If no event is due before then, it only advances the clock, which saves two coroutine switches.
func (k *kernel) sleep(t *thread, d time.Duration) {
	p := t.p
	p.wakeWaiters()
	at := k.now + max(d, 0)
	if (len(k.q) == 0 || at < k.q[0].at) && at <= k.limit && k.turns < k.most && t == k.cur && (p.inside == nil || p.inside == t) {
		k.turns++
		k.now, p.inside = at, nil
		t.token++
		return
	}
	k.wake(t, d)
	t.pause()
}

// run processes events until done returns true, and then returns "". Otherwise it returns why it had to stop.
func (k *kernel) run(done func() bool) (why string) {
	for !done() {
		if len(k.q) == 0 {
			return "nothing is left to happen"
		}
		k.turns++
		if k.turns > k.most {
			return "too many turns"
		}
		e := k.pop()
		if e.at > k.limit {
			return "time is over"
		}
		k.now = max(k.now, e.at)
		switch {
		case e.f != nil:
			e.f()
		case e.t.over || e.token != e.t.token || e.t.p.dead:
		default:
			k.resume(e.t)
		}
	}
	return ""
}

func (k *kernel) resume(t *thread) {
	p := t.p
	if p.stopped {
		p.frozen = append(p.frozen, t)
		return
	}
	if b := p.inside; b != nil && b != t {
		if !b.over && p.seat.Locked() { // b has yielded while it holds the process's lock
			k.wake(t, k.between(time.Microsecond, 3*time.Microsecond))
			return
		}
	} else {
		p.inside = nil
	}
	k.cur = t
	t.next()
	k.cur = nil
}
