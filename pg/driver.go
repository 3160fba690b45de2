package pg

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/pg/internal/errs"
)

// turns hands a group from one driver to the next. Who drives steps the operations of all callers, and tells each whose
// operation has ended. It gives its turn to a caller that needs one at once, between two of its steps: so nobody who only
// issues something waits for a peer.
type turns struct {
	driver atomic.Int32  // 1: somebody drives; and 2 for each caller in line with needTurn
	wants  atomic.Int32  // callers in line
	others atomic.Int32  // of these, those with needPair
	asleep atomic.Bool   // who drives sleeps, or is about to
	parked atomic.Bool   // the progress goroutine waits for the turn
	dozes  atomic.Bool   // and will look by itself within dozeFor
	starts atomic.Bool   // Start was called since it began to
	worker chan struct{} // wakes the progress goroutine

	mu   sync.Mutex
	line []*caller // oldest first
	free []*caller
}

// need is for what a caller waits in line.
type need uint8

const (
	needTurn need = iota // to be the one that drives, as soon as possible
	needPair             // as well, but not at once: nobody else steps its pair
	needEnd              // for the end of its operation, whoever drives
)

// caller is one in line.
type caller struct {
	need need
	w    *Work         // its end ends the waiting
	over atomic.Bool   // it has come
	ch   chan struct{} // wakes it
}

// turnFor is how long a driver keeps its turn while another has a pair to step.
const turnFor = time.Millisecond

func (t *turns) init() { t.worker = make(chan struct{}, 1) }

// try takes the turn if nobody has it.
func (t *turns) try() bool {
	for {
		v := t.driver.Load()
		if v&1 != 0 {
			return false
		}
		if t.driver.CompareAndSwap(v, v|1) {
			return true
		}
	}
}

// take is try for one that does not stand in line: it lets those go first who need a turn.
func (t *turns) take() bool { return t.driver.CompareAndSwap(0, 1) }

// urgent says that a caller needs a turn.
func (t *turns) urgent() bool { return t.driver.Load() > 1 }

// acquire makes the caller the one that drives the group. It waits for at most a step of another one, or until ctx or the
// world is over.
func (g *Group) acquire(ctx context.Context) error {
	if g.take() {
		return nil
	}
	return g.awaitTurn(ctx)
}

//go:noinline
func (g *Group) awaitTurn(ctx context.Context) error {
	_, err := g.await(ctx, needTurn, nil)
	return err
}

// acquireIn is acquire for a caller without a context.
func (g *Group) acquireIn(d time.Duration) error {
	if g.take() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	err := g.awaitTurn(ctx)
	if err != nil && ctx.Err() != nil && g.w.overErr() == nil {
		return fmt.Errorf("serry: nothing was issued: another call has blocked group %x for %v: %w", g.id, d, err)
	}
	return err
}

// await waits for the turn, or for the end of w: then the turn is not taken.
func (g *Group) await(ctx context.Context, n need, w *Work) (held bool, err error) {
	for range 10 {
		g.w.ground.Yield()
		if w != nil && w.done.Load() {
			return false, nil
		}
		if g.take() {
			return true, nil
		}
	}
	c := g.enter(n, w)
	for {
		if c.over.Load() || w != nil && w.done.Load() {
			g.leave(c, false)
			return false, nil
		}
		if g.try() {
			g.leave(c, true)
			return true, nil
		}
		if err = g.w.overErr(); err == nil {
			err = ctx.Err()
		}
		if err != nil {
			g.leave(c, false)
			return false, err
		}
		g.w.ground.Await(ctx, 0, c.ch, g.w.isOver)
	}
}

// letGoWithin is how long the last step of a world that is over may take.
const letGoWithin = time.Second

// letGo ends the operations of a world that is over, or waits until who drives has ended w, if that is not nil. Until then peers
// and links may read their buffers, so its error is not that of the world, which would be taken for the operation's.
func (g *Group) letGo(ctx context.Context, w *Work) error {
	c := g.enter(needTurn, w)
	for end := g.w.ground.Now() + letGoWithin; !g.try(); {
		if w != nil && w.done.Load() {
			g.leave(c, false)
			return nil
		}
		left := end - g.w.ground.Now()
		if left <= 0 || ctx.Err() != nil {
			g.leave(c, false)
			return fmt.Errorf("the world has ended (%s), but group %x still uses the buffers of its operations: a Fill or Take callback of another call has not returned: %w",
				errs.Bare(g.w.overErr()), g.id, cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
		g.w.ground.Await(ctx, left, c.ch)
	}
	g.leave(c, true)
	defer g.release()
	_ = g.notice()
	return nil
}

// wanted says that who drives should hand its turn over. turn is since when it has it, from the first question on.
func (g *Group) wanted(turn *time.Duration) bool {
	if g.urgent() {
		return true
	}
	if g.others.Load() == 0 {
		return false
	}
	now := g.w.ground.Now()
	if *turn == 0 {
		*turn = now
	}
	return now-*turn >= turnFor
}

// handOver gives the turn to another caller and waits until it is back, ctx is over, or w has ended (over).
func (g *Group) handOver(ctx context.Context, w *Work) (held, over bool, err error) {
	n := needEnd
	if w.pair != nil {
		n = needPair
	}
	c := g.enter(n, w)
	g.release()
	for end := (<-chan struct{})(g.w.isOver); ; {
		g.w.ground.Await(ctx, 0, c.ch, end)
		err = ctx.Err()
		if end != nil && isClosed(end) { // the next step finds it
			end = nil
			g.hurry(c)
		}
		held = err == nil && !c.over.Load() && g.try()
		if over = c.over.Load(); held || over || err != nil {
			g.leave(c, held)
			return held, over, err
		}
	}
}

// retake waits for the turn, whatever happens: a step of another one is bounded.
func (g *Group) retake() {
	if g.take() {
		return
	}
	c := g.enter(needTurn, nil)
	for !g.try() {
		g.w.ground.Await(context.Background(), 0, c.ch)
	}
	g.leave(c, true)
}

// enter puts a caller in line.
func (g *Group) enter(n need, w *Work) *caller {
	t := &g.turns
	t.mu.Lock()
	var c *caller
	if k := len(t.free); k > 0 {
		c, t.free = t.free[k-1], t.free[:k-1]
	} else {
		c = &caller{ch: make(chan struct{}, 1)}
	}
	c.need, c.w = n, w
	c.over.Store(false)
	t.line = append(t.line, c)
	t.wants.Add(1)
	t.count(n, 1)
	t.mu.Unlock()
	if n != needEnd && t.asleep.Load() {
		g.comm.Wake()
	}
	return c
}

func (t *turns) count(n need, d int32) {
	switch n {
	case needTurn:
		t.driver.Add(2 * d)
	case needPair:
		t.others.Add(d)
	}
}

// hurry makes a caller in line one that needs a turn.
func (g *Group) hurry(c *caller) {
	t := &g.turns
	t.mu.Lock()
	t.count(c.need, -1)
	c.need = needTurn
	t.count(c.need, 1)
	poke(c.ch)
	t.mu.Unlock()
	if t.asleep.Load() {
		g.comm.Wake()
	}
}

// leave takes a caller out of the line. If it does not hold the turn, that may have been its own.
func (t *turns) leave(c *caller, held bool) {
	t.mu.Lock()
	t.line = slices.DeleteFunc(t.line, func(x *caller) bool { return x == c })
	t.wants.Add(-1)
	t.count(c.need, -1)
	select {
	case <-c.ch:
	default:
	}
	c.w = nil
	t.free = append(t.free, c)
	t.mu.Unlock()
	if !held {
		t.handOn(true)
	}
}

// tell wakes the callers in line who wait for the end of w.
func (t *turns) tell(w *Work) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, c := range t.line {
		if c.w == w {
			c.over.Store(true)
			poke(c.ch)
		}
	}
}

// release lets the next one drive.
func (g *Group) release() {
	left := len(g.queue) > 0
	quiet := left && g.quiet()
	g.driver.Add(-1)
	if left = left && !(quiet && g.dozes.Load()); left || g.wants.Load() > 0 {
		g.handOn(left)
	}
}

// quiet says that what is left to drive can wait: no peer needs a step of it, and nobody has asked to be told of its end.
func (g *Group) quiet() bool {
	w := g.queue[0]
	return len(g.queue) == 1 && w.async && w.ears.Load() == nil && g.comm.Quiet(&w.op)
}

// handOn wakes the next caller: the oldest of those with the most urgent need; or the progress goroutine, if something is
// left to drive.
func (t *turns) handOn(left bool) {
	if t.wants.Load() > 0 && t.next() {
		return
	}
	if left && t.parked.Load() {
		poke(t.worker)
	}
}

func (t *turns) next() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for n := needTurn; n <= needEnd; n++ {
		for _, c := range t.line {
			if c.need == n {
				poke(c.ch)
				return true
			}
		}
	}
	return false
}

func poke(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

// progress drives what callers have issued and do not wait for, until the group is closed. Then it ends what was issued last.
func (g *Group) progress() {
	defer g.w.guard()
	g.attend()
	g.retake()
	_ = g.notice()
	g.release()
}

// attend stays away while a caller drives.
func (g *Group) attend() {
	alarm := time.NewTimer(dozeFor)
	defer alarm.Stop()
	for idle := true; ; {
		if idle && !g.park(alarm) {
			return
		}
		if g.wants.Load() > 0 || !g.try() {
			g.parked.Store(true)
			// Who gives the word up from here on wakes us.
			if g.wants.Load() > 0 || !g.try() {
				ok := g.park(alarm)
				g.parked.Store(false)
				if !ok {
					return
				}
				idle = false
				continue
			}
			g.parked.Store(false)
		}
		moved := g.serve()
		idle = len(g.queue) == 0
		g.release()
		if !moved && !idle {
			g.comm.Sleep(time.Millisecond, g.lastLook)
		}
	}
}

// lastLook says whether the progress goroutine should stay awake: who has moved before it said that it sleeps does not wake it.
func (g *Group) lastLook() bool {
	if g.wants.Load() > 0 || !g.take() {
		return true
	}
	defer g.release()
	return g.serve() || len(g.queue) == 0
}

// serve takes what nobody waits for on by a step.
func (g *Group) serve() (moved bool) {
	moved = g.advance()
	g.meterBackground(moved)
	if len(g.queue) > 0 {
		g.overdue(g.w.ground.Now(), g.queue[0])
	}
	return moved
}

// dozeFor is how long a quiet operation may lie unattended. To wake a thread takes longer than a small operation does, and a
// caller who starts one after the other mostly waits for each itself.
const dozeFor = time.Millisecond

// park waits for work, and while operations are being started no longer than dozeFor. It returns false when the group is over.
func (g *Group) park(alarm *time.Timer) bool {
	var rings <-chan time.Time
	if g.starts.Swap(false) {
		alarm.Reset(dozeFor)
		rings = alarm.C
		g.dozes.Store(true)
		defer g.dozes.Store(false)
	}
	select {
	case <-g.worker:
	case <-rings:
	case <-g.stopped:
		return false
	}
	return true
}
