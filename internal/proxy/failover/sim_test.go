package failover

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/testing/long"
)

const (
	tick       = 250 * time.Millisecond // one token
	checkLimit = 5 * time.Second
	lateDelay  = 7 * time.Second
	horizon    = 30 * time.Minute
)

// world runs both state machines between models of engines and clients, in virtual time.
type world struct {
	random   *rand.Rand
	now      time.Time
	limits   Limits
	restarts bool // broken engines return
	healthy  bool // nothing fails, so each request must succeed in its first attempt

	router     *router // nil if the proxy chooses the engines
	engines    []*engine
	clients    []*client
	quarantine Quarantine
	waiters    *Waiters[int]
	probes     bool // the engines' pods have readiness probes
	events     map[time.Time][]func()

	failures  int
	leaving   map[*engine]bool // the schedule announces their end, so their failures are nobody's fault
	unjudged  []*job           // ended attempts whose engines have not been heard of since
	seen      map[string]int
	log       func(...any)
	violation string
}

func choose[T any](condition bool, yes, no T) T {
	if condition {
		return yes
	}
	return no
}

func (w *world) oneIn(n int) bool { return w.random.IntN(n) == 0 }

// draw returns a whole number of ticks between two numbers of seconds.
func (w *world) draw(least, most int) time.Duration {
	return time.Duration(least)*time.Second + tick*time.Duration(1+w.random.IntN(4*(most-least)))
}

func (w *world) after(d time.Duration, event func()) {
	w.events[w.now.Add(d)] = append(w.events[w.now.Add(d)], event)
}

func (w *world) trace(words ...any) {
	if w.log != nil {
		w.log(append([]any{w.now.Sub(time.Unix(0, 0))}, words...)...)
	}
}

func (w *world) require(holds bool, violation string) {
	if !holds && w.violation == "" {
		w.trace(violation)
		w.violation = violation
	}
}

func newWorld(seed uint64, seen map[string]int) *world {
	w := &world{random: rand.New(rand.NewPCG(seed, 0)), now: time.Unix(0, 0), seen: seen}
	w.events, w.leaving, w.restarts = map[time.Time][]func(){}, map[*engine]bool{}, !w.oneIn(3)
	w.limits = Limits{Retries: 2, MaxCrashes: 2 + w.random.IntN(2), CrashWindow: 10 * time.Second, Stall: 30 * time.Second}
	w.limits.Silence = 3 * checkLimit
	w.waiters, w.probes = NewWaiters(w.supply), seed/100%2 == 0
	return w
}

func (w *world) supply(int) (s Supply) {
	if w.router != nil {
		return Supply{Decoders: Count{Ready: 1}}
	}
	for _, e := range w.engines {
		switch {
		case e.live.Ready():
			s.Decoders.Ready++
		case e.live.State() == liveness.Paused:
			s.Decoders.Paused++
		case !e.live.Leaving:
			s.Decoders.Down++
		}
	}
	return s
}

// publish tells the waiters of an instance's changes since the given summary, which it updates.
func (w *world) publish(in *liveness.Instance, published *liveness.Summary) {
	w.waiters.Observe(w.now, in, *published, false)
	*published = in.Summary()
}

func (w *world) addGroups(groups, size int) {
	vllm, plugin := w.oneIn(2), !w.oneIn(3)
	beats := plugin && !w.oneIn(3)
	w.trace("vLLM", vllm, "plugin", plugin, "heartbeats", beats, "groups of", size, w.limits)
	for range groups {
		g, shared := &group{tolerant: vllm && w.oneIn(2)}, &liveness.Group{Shared: size > 1}
		for range size {
			e := &engine{w: w, group: g, vllm: vllm, plugin: plugin, beats: beats, hasLoad: !w.oneIn(4), caches: w.oneIn(2)}
			e.slots, e.prefill = choose(w.oneIn(3), 2, 100), choose(w.oneIn(4), 12, 1)
			e.live = liveness.New(liveness.Limits{Stall: w.limits.Stall, Check: checkLimit})
			e.live.Group = shared
			g.members, w.engines = append(g.members, e), append(w.engines, e)
		}
	}
}

func (w *world) addClient(arrives time.Duration, length int) *client {
	c := &client{w: w, id: byte(len(w.clients)), arrives: w.now.Add(arrives), length: length}
	c.streamed, c.fatalToken, c.hits = true, -1, map[int]bool{}
	c.waiter = Waiter[int]{Request: &c.course, Alarm: func(at time.Time) { c.alarm = at }}
	c.begin()
	w.clients = append(w.clients, c)
	return c
}

// addFault schedules one disturbance.
func (w *world) addFault() {
	e, kind, lasts := w.engines[w.random.IntN(len(w.engines))], w.random.IntN(12), w.draw(1, 70)
	w.leaving[e] = w.leaving[e] || kind >= 8 && w.router == nil
	w.after(w.draw(0, 25), func() {
		w.trace("engine", slices.Index(w.engines, e), "gets fault", kind, "for", lasts)
		switch {
		case e.condition != running:
		case kind < 4:
			e.crash(hung + condition(kind))
			e.cut = lasts/tick%2 == 0
		case kind == 4:
			e.late = w.now.Add(lasts)
		case kind < 7:
			e.full = w.now.Add(choose(e.hasLoad, lasts, 0))
		case kind == 7 && e.plugin:
			e.become(paused, 0)
			w.after(lasts, func() {
				if e.condition == paused {
					e.become(running, 0)
				}
			})
		case kind == 8:
			w.failures++
			e.become(terminating, w.failures)
		case kind > 8 && w.router == nil:
			e.live.Leaving, e.moving = true, true
		}
	})
}

// drawStorm draws all kinds of requests and faults together.
func (w *world) drawStorm() {
	if w.oneIn(3) {
		w.addGroups(1+w.random.IntN(3), 3)
	} else {
		w.addGroups(2+w.random.IntN(5), 1)
	}
	for range 3 + w.random.IntN(10) {
		c := w.addClient(w.draw(0, 10), 10+w.random.IntN(100))
		c.streamed, c.retries = !w.oneIn(4), w.random.IntN(3)
		c.whole = c.streamed && c.id%3 == 2
		if w.oneIn(10) {
			c.fatalToken = choose(w.oneIn(4), 0, w.random.IntN(c.length))
			c.effect = []condition{running, hung, raised, killed}[w.random.IntN(4)]
			w.trace("request", c.id, "streamed", c.streamed, "causes", c.effect, "at", c.fatalToken)
		}
	}
	for range w.random.IntN(8) {
		w.addFault()
	}
}

// drawOverload draws queues and prefills that last several times the stall timeout, on engines that never fail.
func (w *world) drawOverload() {
	w.healthy = true
	w.addGroups(1+w.random.IntN(3), 1)
	routed, slow := w.oneIn(3), w.oneIn(3)
	for _, e := range w.engines {
		// Nothing shows a long prefill without a report, or behind a router without heartbeats.
		visible := choose(routed, e.beats, e.plugin || e.hasLoad)
		e.slots, e.prefill = 2, choose(slow && visible, 200, 1)
	}
	if routed {
		w.addRouter()
	}
	for range 10 + w.random.IntN(20) {
		w.addClient(w.draw(0, 10), 20+w.random.IntN(60)).streamed = !w.oneIn(4)
	}
}

// drawRollout draws the restart of all instances, some at a time, with or without notice.
func (w *world) drawRollout() {
	w.addGroups(4+w.random.IntN(13), 1)
	w.restarts = false
	together, apart := choose(w.oneIn(2), 1, len(w.engines)/2), w.draw(12, 20)
	for n, e := range w.engines {
		e.slots, e.prefill, e.group.tolerant = 100, 1, false
		announced := w.oneIn(2)
		w.after(3*time.Second+time.Duration(n/together)*apart, func() {
			w.failures++
			e.become(choose(announced, terminating, killed), w.failures)
			w.after(3*time.Second, func() { e.become(killed, e.failure) })
			w.after(9*time.Second, func() { e.become(running, 0) })
		})
	}
	for range 10 + w.random.IntN(20) {
		c := w.addClient(w.draw(0, 30), 20+w.random.IntN(30))
		c.streamed = w.oneIn(2)
		c.length += choose(c.streamed, w.random.IntN(200), 0)
	}
}

// drawDrain draws a drain toward an idle instance, in which every stream must move.
func (w *world) drawDrain() {
	w.addGroups(2, 1)
	old, target := w.engines[0], w.engines[1]
	old.slots, target.slots, target.live.Leaving = 100, 100, true
	for range 1 + w.random.IntN(8) {
		w.addClient(tick, 400)
	}
	w.after(5*time.Second, func() { old.live.Leaving, old.moving, target.live.Leaving = true, true, false })
	w.after(95*time.Second, func() { w.require(len(old.jobs) == 0, "S4: a stream has not moved to an idle instance") })
}

// drawRooms draws the drain and the death of an instance whose peers may have less room.
func (w *world) drawRooms() {
	w.addGroups(2+w.random.IntN(3), 1)
	old := w.engines[0]
	old.slots = 100
	for _, e := range w.engines[1:] {
		e.slots, e.room, e.live.Leaving = 100, choose(w.oneIn(4), 0, 50+w.random.IntN(200)), true
		w.after(5*time.Second, func() { e.live.Leaving = false })
	}
	for range 1 + w.random.IntN(4) {
		w.addClient(tick, 100+w.random.IntN(100))
	}
	if w.oneIn(2) {
		w.after(6*time.Second, func() { old.live.Leaving, old.moving = true, true })
	}
	w.after(w.draw(12, 20), func() { old.crash(killed) })
}

// drawFullFleet draws a burst on instances of which at most one has room. A stream may lose its instance meanwhile.
func (w *world) drawFullFleet() {
	w.addGroups(20+w.random.IntN(20), 1)
	w.restarts = false
	stream, roomy := w.addClient(tick, 100), w.engines[w.random.IntN(len(w.engines))]
	if w.oneIn(2) {
		roomy = nil
	}
	lasts := w.draw(10, 20)
	w.after(3*time.Second, func() {
		for _, e := range w.engines {
			e.slots, e.declinesUntil = 100, choose(e == roomy, w.now, w.now.Add(lasts))
		}
		if e := stream.current.engine; e != roomy {
			e.crash(killed)
		}
	})
	for range 30 + w.random.IntN(30) {
		w.addClient(w.draw(3, 9), 5)
	}
	w.after(3*time.Second+lasts, func() {
		attempts, marks := 0, len(w.engines)*int(1+lasts/liveness.FullTime)
		for _, c := range w.clients {
			attempts += c.sent
		}
		// Requests of one tick may choose the same instance before any of them has marked it, so each gets some more.
		const rounds, each = 30, 9
		w.require(attempts <= marks+rounds+len(w.clients)*each, "an overload was multiplied")
	})
}

// drawReturn draws requests that wait for a whole fleet, whose instances then return seconds apart.
func (w *world) drawReturn() {
	w.addGroups(4+w.random.IntN(5), 1)
	pauses, stays := w.engines[0].plugin && w.oneIn(2), w.oneIn(3)
	w.restarts, w.limits.MaxCrashes = false, 3
	back := choose(pauses, w.draw(20, 100), w.draw(12, 16))
	for n, e := range w.engines {
		e.slots, e.prefill, e.group.tolerant = 200, 1, false
		w.after(5*time.Second, func() { e.become(choose(pauses, paused, killed), choose(pauses, 0, 1)) })
		if pauses || !stays || n > 0 {
			w.after(back+w.draw(0, 6), func() { e.become(running, 0) })
		}
	}
	for range 120 {
		w.addClient(choose(pauses, w.draw(8, 12), tick), 100)
	}
	w.after(back+19*time.Second, func() {
		for _, e := range w.engines {
			w.seen["spread"]++
			w.require(len(e.jobs) <= 2*len(w.clients)/len(w.engines), "the first instance to return has got a crowd")
		}
		for _, c := range w.clients {
			w.require(c.current != nil, "S3: a request still waits although instances have returned")
			w.require(!pauses || c.sent == 1 && c.asked == 2, "a wait for a pause has caused work")
		}
	})
}

func (w *world) run() {
	end := w.now.Add(horizon)
	for active := true; active && w.violation == ""; w.now = w.now.Add(tick) {
		for _, event := range w.events[w.now] {
			event()
		}
		for _, e := range w.engines {
			e.step()
		}
		// A failure right after an attempt's end cannot be told from one that the attempt has caused.
		w.unjudged = slices.DeleteFunc(w.unjudged, func(j *job) bool {
			j.engine.affect(j)
			return j.hit != 0 || !slices.ContainsFunc(j.client.course.charges, func(c charge) bool {
				return c.Instance == j.Decoder && c.Verdict == liveness.Pending
			})
		})
		for _, e := range w.engines {
			if w.router == nil {
				e.check()
				e.probe()
				w.publish(e.live, &e.published)
			}
		}
		if w.router != nil {
			w.router.check()
			w.publish(w.router.live, &w.router.published)
		}
		active = false
		for _, c := range w.clients {
			if !c.ended && !w.now.Before(c.arrives) {
				c.step()
			}
			active = active || !c.ended && !c.unwatched()
		}
		w.require(w.now.Before(end), "S5: a request does not end")
	}
}

// unwatched reports whether only the limit for a whole request can end the client's wait. Nothing shows that vLLM is hung if it has
// no plugin, no counters and no streams. Nor does anything behind a router.
func (c *client) unwatched() bool {
	if c.current == nil || c.streamed {
		return false
	}
	e := c.current.engine
	if c.w.router != nil {
		return e.broken()
	}
	opaque := e.vllm && !e.plugin && !e.hasLoad
	return opaque && e.condition == hung
}

func simulate(seed uint64, seen map[string]int, log func(...any)) string {
	w := newWorld(seed, seen)
	w.log = log
	if seed%100 == 50 {
		choose(w.oneIn(2), w.drawFullFleet, w.drawReturn)()
	} else if w.oneIn(10) {
		[]func(){w.drawDrain, w.drawRooms, w.drawOverload, w.drawRollout, w.drawLostHost}[seed%5]()
	} else {
		choose(seed%8 == 7, w.drawRouted, w.drawStorm)()
	}
	w.run()
	return w.violation
}

func TestSimulation(t *testing.T) {
	schedules, seen, violations := choose(long.Enabled, uint64(100_000), 3000), map[string]int{}, map[string]int{}
	for seed := range schedules {
		if violation := simulate(seed, seen, nil); violation != "" {
			violations[violation]++
			t.Log("seed", seed, "fails")
			if violations[violation] == 1 {
				t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { t.Error(simulate(seed, seen, t.Log)) })
			}
			if violations[violation] == 50 {
				break
			}
		}
		if seed%20_000 == 19_999 {
			t.Log(seed+1, "schedules:", seen)
		}
	}
	require.Empty(t, violations)
	for _, outcome := range []string{"continued", "started again", "moved", "overdue", "crashing", "own error", "exhausted", "no instance",
		"less room", "unrouted", "rerouted", "ambiguous", "lost", "hurried", "long wait", "spared", "cleared",
		"spread", "declined", "unready", "blocked"} {
		require.Positive(t, seen[outcome], outcome)
	}
}

func TestNeighboursOfACrashingRequestAreSpread(t *testing.T) {
	for seed := range uint64(20) {
		w := newWorld(seed, map[string]int{})
		w.limits.MaxCrashes = 3
		w.addGroups(8, 1)
		for _, e := range w.engines {
			e.slots, e.prefill = 100, 1
		}
		for range 160 {
			w.addClient(tick, 40)
		}
		w.clients[0].fatalToken, w.clients[0].effect = 5, killed
		w.run()
		require.Empty(t, w.violation)
		require.Equal(t, 1, w.seen["crashing"], "seed %d", seed)
	}
}

func TestTokensClearCharges(t *testing.T) {
	for _, c := range []struct {
		apart   time.Duration
		survive int // deaths
	}{{12 * time.Second, LifetimeFactor*3 - 1}, {5 * time.Second, 2}} {
		for deaths := c.survive; deaths <= c.survive+1; deaths++ {
			w := newWorld(0, map[string]int{})
			w.limits.MaxCrashes, w.restarts = 3, false
			w.addGroups(12, 1)
			for _, e := range w.engines {
				e.slots, e.prefill = 100, 1
			}
			stream := w.addClient(tick, 600)
			for n := range deaths {
				w.after(time.Duration(n+1)*c.apart, func() { stream.current.engine.crash(killed) })
			}
			w.run()
			require.Empty(t, w.violation)
			require.Equal(t, deaths-c.survive, w.seen["crashing"], "%d deaths, %v apart", deaths, c.apart)
		}
	}
}
