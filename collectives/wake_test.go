package collectives

import (
	"fmt"
	"iter"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// These tests run Sleep, wakeWaiters and Wake in three threads, in every order of their accesses to the futex words. In every state, a
// thread that checked before a completed wake began must be awake. No wake therefore depends on another thread, which may have died or
// stopped.

// wakeWorld holds the threads, and the condition that they wait for.
type wakeWorld struct {
	machine
	c       *Comm
	threads []*wakeThread
	cur     *wakeThread
	steps   int
	news    int // the number of times that the condition has changed
	told    int // the last change after which a wake has completed
}

type wakeThread struct {
	next   func() (struct{}, bool)
	stop   func()
	yield  func(struct{}) bool
	past   uint64 // a hash of all values that the thread has read
	seen   int    // the value of news at the thread's last check
	asleep bool
	over   bool
}

type wakeWord struct {
	w *wakeWorld
	v uint32
}

func (x *wakeWord) Load() uint32   { x.w.pause(); return uint32(x.w.saw(uint64(x.v))) }
func (x *wakeWord) Store(v uint32) { x.w.pause(); x.v = v }

func (x *wakeWord) Add(d uint32) uint32 {
	x.w.pause()
	x.v += d
	return uint32(x.w.saw(uint64(x.v)))
}

func (x *wakeWord) CompareAndSwap(old, new uint32) bool {
	x.w.pause()
	ok := x.v == old
	if ok {
		x.v = new
	}
	return x.w.saw(uint64(b2i(ok))) != 0
}

func (w *wakeWorld) Wait(x Word32, is uint32, _ time.Duration) {
	w.pause()
	if x.(*wakeWord).v == is {
		w.cur.asleep = true
		w.pause()
	}
}

func (w *wakeWorld) Wake(Word32) {
	w.pause()
	for _, t := range w.threads {
		t.asleep = false
	}
}

// pause lets other threads run.
func (w *wakeWorld) pause() {
	w.saw(1)
	if !w.cur.yield(struct{}{}) {
		panic(killed{})
	}
}

func (w *wakeWorld) saw(v uint64) uint64 {
	w.cur.past = mix(w.cur.past, v)
	return v
}

// newWakeWorld creates a thread for each program. A program is a string of actions: s sleeps, n changes the condition and calls
// wakeWaiters, and w changes it and calls Wake.
func newWakeWorld(programs []string) *wakeWorld {
	w := &wakeWorld{}
	w.c = &Comm{common: common{mem: w}}
	w.c.waker = waker{common: &w.c.common, gen: &wakeWord{w: w}, waiters: &wakeWord{w: w}}
	w.c.cur.Store(&Version{})
	for _, p := range programs {
		t := &wakeThread{}
		w.threads = append(w.threads, t)
		t.next, t.stop = iter.Pull(func(yield func(struct{}) bool) {
			defer func() {
				if r := recover(); r != nil && r != any(killed{}) {
					panic(r)
				}
			}()
			t.yield = yield
			for _, task := range p {
				w.do(task)
			}
			t.over = true
		})
	}
	return w
}

func (w *wakeWorld) do(task rune) {
	if task == 's' {
		w.c.Sleep(time.Second, func() bool {
			w.pause()
			w.cur.seen = w.news
			return false
		})
		return
	}
	w.pause()
	w.news++
	news := int(w.saw(uint64(w.news)))
	if task == 'n' {
		w.c.waker.wakeWaiters()
	} else {
		w.c.Wake()
	}
	w.told = max(w.told, news)
}

// step runs a thread to its next scheduling point.
func (w *wakeWorld) step(i int) {
	w.cur = w.threads[i]
	w.cur.next()
	w.steps++
}

func (w *wakeWorld) end() {
	for _, t := range w.threads {
		w.cur = t
		t.stop()
	}
}

func (w *wakeWorld) key() (k uint64) {
	for _, t := range w.threads {
		k = mix(mix(k, t.past), uint64(t.seen)<<2|uint64(b2i(t.asleep))<<1|uint64(b2i(t.over)))
	}
	k = mix(k, uint64(w.c.waker.gen.(*wakeWord).v)<<32|uint64(w.c.waker.waiters.(*wakeWord).v))
	return mix(k, uint64(w.news)<<32|uint64(w.told))
}

// wakes explores all orders of the threads' accesses, and returns the number of states and any violation.
func wakes(programs ...string) (states int, bad string) {
	visited := map[uint64]bool{}
	w := newWakeWorld(programs)
	defer func() { w.end() }()
	var visit func(path []int)
	visit = func(path []int) {
		if k := w.key(); visited[k] {
			return
		} else {
			visited[k] = true
		}
		for i, t := range w.threads {
			if t.asleep && t.seen < w.told {
				bad = fmt.Sprintf("P5: thread %d of %q sleeps, has seen %d changes, and all have been woken after %d: %v", i, programs, t.seen, w.told, path)
			}
		}
		for i := range programs {
			if w.steps != len(path) { // the world has advanced past this state, so replay the path in a new one
				w.end()
				w = newWakeWorld(programs)
				for _, i := range path {
					w.step(i)
				}
			}
			if t := w.threads[i]; bad == "" && !t.asleep && !t.over {
				w.step(i)
				visit(append(path, i))
			}
		}
	}
	visit(nil)
	return len(visited), bad
}

// TestWakes explores three threads with any four actions in total, or five with the build tag long.
func TestWakes(t *testing.T) {
	long.Slow(t)
	most, states := 4, 0
	if full {
		most = 5
	}
	programs := []string{""}
	for i := 0; i < len(programs); i++ {
		if p := programs[i]; len(p) < 3 {
			programs = append(programs, p+"s", p+"n", p+"w")
		}
	}
	for i, p := range programs {
		for j, q := range programs[:i+1] {
			for _, r := range programs[:j+1] {
				all := p + q + r // the action w wakes unconditionally, which gives more states, so it counts as two actions
				if len(all)+strings.Count(all, "w") != most || !strings.Contains(all, "s") || !strings.ContainsAny(all, "nw") {
					continue
				}
				n, bad := wakes(p, q, r)
				states += n
				if bad != "" {
					t.Fatal(bad)
				}
			}
		}
	}
	t.Logf("%d states", states)
	require.Greater(t, states, 1000)
}
