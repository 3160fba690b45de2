package failover

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// client models one request, the driver of its state machine, and a client that retries. Its methods check the guarantees.
type client struct {
	w        *world
	id       byte
	arrives  time.Time
	streamed bool // between the engine and the proxy
	whole    bool // the client gets nothing before the end, so a streamed answer can start again
	length   int
	retries  int

	fatalToken int       // -1 if it is harmless
	effect     condition // what that token does to its engine; running for an error of the request alone

	course          Request
	current, moving *job
	tokens          int
	ended           bool

	waiter          Waiter[int]
	asleep          bool
	alarm           time.Time
	asked, attempts int // its calls of Next and of Send, with those of its repetitions

	hits       map[int]bool // the failures that it has met
	lookalikes int
	hidden     int          // those that it has caused, and that a router has presented as failed connections
	damage     int          // the failures that it has caused since its last long run of tokens
	total      int          // and those in all
	deaths     map[int]bool // the failures that it has caused since then, and that have ended an instance for good
	sent       int          // its attempts
	last       Cause        // that of its latest failure
	erred      []*job       // the attempts that have met its own error
}

func (c *client) begin() {
	c.course = Request{Limits: c.w.limits, Jitter: c.w.random.Float64()}
	c.tokens, c.erred, c.hidden, c.sent, c.deaths = 0, nil, 0, 0, map[int]bool{}
	c.ended = c.w.quarantine.Holds(c.w.now, Digest{c.id})
}

// meetsLookalike records an event that no proxy could tell from a new failure. S2 outranks S3, so it may count as one.
func (c *client) meetsLookalike() {
	c.hits[-len(c.hits)-1] = true
	c.lookalikes++
}

// strike runs the fatal token.
func (c *client) strike(j *job) {
	e := j.engine
	if c.effect == running {
		j.fail(choose(c.streamed && !c.whole, Errored, Other))
		if c.w.now.Before(e.late) { // no check shows in time that the instance has survived
			c.meetsLookalike()
		}
		c.erred = slices.DeleteFunc(append(c.erred, j), func(j *job) bool {
			return j == c.moving || !j.engine.disturbed.Before(j.sent)
		})
		c.w.require(!c.streamed || c.whole || len(c.erred) <= 2, "S2: a request's own error was tried a third time")
		return
	}
	if c.w.router != nil && c.effect == killed && (j.unopened() || !c.streamed) {
		c.hidden++
		c.w.require(c.hidden <= 1, "S2: the proxy has multiplied the attempts of a request that breaks instances unseen")
	} else if !c.w.leaving[e] {
		c.forgive(c.current)
		c.damage++
		c.total++
	}
	c.w.require(c.total <= LifetimeFactor*c.w.limits.MaxCrashes, "S2: a request has broken too many instances in its life")
	c.w.require(c.damage <= c.w.limits.MaxCrashes, "S2: a request has broken too many instances")
	e.crash(c.effect)
	if c.w.router == nil && !c.w.leaving[e] && c.effect >= raised {
		c.deaths[e.failure] = true
	}
}

// forgive starts the count of S2 anew if an attempt has had a long run of tokens.
func (c *client) forgive(j *job) {
	if !j.first.IsZero() && !j.forgiven && c.streamed && c.w.now.Sub(j.first) >= c.w.limits.CrashWindow {
		c.w.seen["cleared"] += choose(c.course.cleared > 0, 1, 0)
		j.forgiven, c.damage, c.deaths = true, 0, map[int]bool{}
	}
}

func (c *client) step() {
	if c.moving != nil {
		c.advanceMove()
	}
	if c.moving != nil && c.moving.Purpose != WarmUp {
		return
	}
	if c.current != nil {
		c.relay()
	}
	if c.current == nil && !c.ended {
		c.place()
	}
}

func (c *client) place() {
	w := c.w
	if c.asleep && (c.alarm.IsZero() || w.now.Before(c.alarm)) {
		c.checkSleep()
		return
	}
	w.waiters.Remove(&c.waiter)
	c.asleep, c.alarm = false, time.Time{}
	c.asked++
	w.require(c.asked <= 10+4*c.attempts+4*len(w.engines), "a waiting request polls")
	step := c.course.Next(w.now)
	if step == Try {
		c.current = c.send(choose(c.course.Stage >= Answered, Continue, Start), w.engines)
		if c.current != nil {
			return
		}
		resuming := slices.ContainsFunc(w.engines, func(e *engine) bool { return e.live.State() == liveness.Paused })
		step = c.course.Unplaced(w.now, choose(resuming, Resuming, Unknown))
	}
	if c.holdsBack() && (step == NoInstance || step == Exhausted) && c.hasRefusals() {
		c.startAgain()
		return
	}
	if step != Wait {
		c.giveUp(step)
		return
	}
	c.asleep = true
	w.waiters.Add(w.now, &c.waiter)
}

// checkSleep checks that a request which polled would not have done anything, unless it waits for its turn.
func (c *client) checkSleep() {
	w, polling := c.w, c.course
	polling.setbacks = slices.Clone(polling.setbacks)
	step := polling.Next(w.now)
	usable := func(e *engine) bool {
		return e.live.Ready() && !e.live.Full(w.now) && polling.Stance(w.now, Target{e.live, 0}) < Barred && !c.spares(e)
	}
	hasTurn := c.waiter.turn.lacksDecoder && !c.alarm.IsZero() && c.alarm.Sub(w.now) <= ReturnTime
	awaitsRound := polling.declinedInRound && !c.alarm.IsZero() && c.alarm.Sub(w.now) <= maxBackoff
	idle := step == Wait || step == Try && (hasTurn || awaitsRound || !slices.ContainsFunc(w.engines, usable))
	w.require(idle, "a waiting request was not woken")
}

func (c *client) holdsBack() bool { return c.whole && c.course.Stage >= Answered }

func (c *client) hasRefusals() bool {
	return slices.ContainsFunc(c.course.setbacks, func(s setback) bool { return s.cause == Refused })
}

func (c *client) startAgain() {
	c.w.trace("request", c.id, "starts again")
	c.w.seen["started again"]++
	c.course.StartAgain(c.w.now)
	c.tokens = 0
}

func (c *client) giveUp(step Step) {
	w := c.w
	w.trace("request", c.id, "ends with step", step)
	w.seen[[...]string{NoInstance: "no instance", Exhausted: "exhausted", Crashing: "crashing", OwnError: "own error"}[step]]++
	switch step {
	case Crashing:
		w.require(len(c.hits) >= w.limits.MaxCrashes, "S3: a request was blamed for more failures than it has met")
		w.quarantine.Add(w.now, Digest{c.id})
	case OwnError:
		own, hidden := c.fatalToken >= 0 && c.effect == running, w.router != nil && len(c.hits) > 0
		w.require(own || hidden, "S3: an instance's error was passed on")
	case Exhausted:
		own := c.fatalToken >= 0 && c.effect == running
		hidden := w.router != nil && (c.last == Ambiguous || len(c.hits) > 0)
		w.require(own || hidden || c.lookalikes > 0 || !c.hasInstance(), "S3: a request has run out of retries although an instance works")
	case NoInstance:
		w.require(!c.hasInstance(), "S3: a request was lost although an instance works")
	}
	w.require(!w.healthy, "S0: a request has failed in a healthy fleet")
	c.ended = true
	if c.retries > 0 {
		c.retries--
		// A request that has not reached the limit leaves no trace, so its repetition is a new one.
		if step != Crashing {
			c.damage, c.total = 0, 0
		}
		c.begin()
	}
}

// hasInstance reports whether an instance works that the request could have used.
func (c *client) hasInstance() bool {
	w := c.w
	if w.router != nil {
		return w.router.serves(c)
	}
	works := func(e *engine) bool { return w.now.Sub(e.disturbed) > checkLimit }
	return slices.ContainsFunc(w.engines, func(e *engine) bool {
		fits := e.room == 0 || c.tokens < e.room
		last := len(c.hits) >= 2 && !slices.ContainsFunc(e.others(), works)
		return fits && works(e) && !last
	})
}

// others returns the engines that would outlive this one.
func (e *engine) others() []*engine {
	return slices.DeleteFunc(slices.Clone(e.w.engines), func(other *engine) bool {
		return other == e || other.group == e.group && !e.group.tolerant
	})
}

// spares applies Request.Spares as the driver does.
func (c *client) spares(e *engine) bool {
	if !c.course.Cautious(true) || !e.live.Ready() {
		return false
	}
	var others []*liveness.Instance
	for _, other := range e.others() {
		others = append(others, other.live)
	}
	spares := c.course.Spares(e.live, false, others)
	c.w.seen["spared"] += choose(spares, 1, 0)
	return spares
}

// send routes an attempt as the scheduler does, with chance in place of the costs. It returns nil if no engine can be used.
func (c *client) send(purpose Purpose, engines []*engine) *job {
	w, best, least := c.w, (*engine)(nil), 0
	for _, e := range engines {
		stance := c.course.Stance(w.now, Target{e.live, 0})
		doubt := int(stance)<<20 + choose(e.live.Suspect(w.now, AllRanks), 1<<19, 0) + c.course.Crowd(e.live)<<8 + w.random.IntN(256)
		if usable := e.live.Ready() && stance < Barred && !c.spares(e); usable && (best == nil || doubt < least) {
			best, least = e, doubt
		}
	}
	if best == nil {
		return nil
	}
	if w.router != nil {
		best = w.router.choose(c)
	}
	w.trace("request", c.id, "goes to", slices.Index(w.engines, best), "for purpose", purpose)
	c.sent++
	c.attempts++
	w.require(c.sent == 1 || !w.healthy, "S0: a request was sent twice in a healthy fleet")
	if len(c.deaths) >= 2 {
		lately := func(e *engine) bool { return e.condition < raised || w.now.Sub(e.since) <= 2*checkLimit }
		w.require(slices.ContainsFunc(best.others(), lately), "S2: a request has got the last instance after two quick crashes")
	}
	if w.router == nil && (best.live.LooksHung() || best.live.Unready) && len(c.course.setbacks) == 0 {
		works := func(e *engine) bool { return e.live.Ready() && !e.live.LooksHung() && !e.live.Unready }
		w.require(!slices.ContainsFunc(engines, works), "S1: a new request has gone to an instance that looks hung or is unready")
	}
	j := &job{Attempt: c.course.Send(w.now, purpose, best.live, nil), client: c, engine: best, run: best.live.Run()}
	j.from, j.position, j.waiting = c.tokens, c.tokens, w.now
	j.prefill = choose(purpose == Switch && best.caches, 0, best.prefill)
	if j.LessRoom {
		w.seen["less room"]++
		w.require(purpose == Continue, "S4: a drain has moved a stream to an instance with less room")
		larger := slices.ContainsFunc(engines, func(e *engine) bool { return e.room == 0 && w.now.Sub(e.disturbed) > checkLimit })
		w.require(!larger, "S3: a stream has settled for less room although a larger instance works")
	}
	best.accept(j)
	if w.router != nil {
		w.router.sent(j)
	}
	return j
}

// watch cancels an attempt if the state machines say so, and reports whether it has failed.
func (c *client) watch(j *job) bool {
	w, e := c.w, j.engine
	switch {
	case j.failed:
	case j.run != e.live.Run():
		invisible := w.now.Sub(liveness.Latest(e.progress, e.heard)) > w.limits.Stall
		w.require(e.broken() || invisible, "S1: a request was taken from a live instance")
		j.fail(Broken)
	case !c.streamed:
	case j.Unreachable(w.now, liveness.Latest(j.heard, j.waiting)):
		j.hurried = !j.Beats()
		w.require(w.router != nil || e.cut || e.condition == killed, "S1: a server that accepts connections was taken for lost")
		w.require(e.broken() || j.hurried && !e.vllm, "S1: a host that answers was taken for lost")
		w.seen[choose(j.hurried, "hurried", "lost")]++
		j.fail(choose(j.hurried, Unsent, Lost))
	case j.Patience(w.now, j.waiting) <= 0:
		c.checkStall(j)
		j.fail(Stalled)
	case e.condition == frozen && !e.cut && w.router == nil && w.now.Sub(e.since) < w.limits.Stall:
		w.seen["blocked"]++
	case e.condition == frozen && (e.cut || w.router != nil) && j.Beats() && w.now.Sub(e.live.LastPause(w.now)) > w.limits.Silence:
		w.require(w.now.Sub(liveness.Latest(j.heard, j.waiting)) <= w.limits.Silence, "S1: a lost host has kept a stream")
	case e.broken() && (w.router == nil || j.Beats() || !j.first.IsZero()):
		// The checks that pass after a hang, and the reports of an engine that hung while it was idle, take some time.
		stuck := w.now.Sub(liveness.Latest(liveness.Latest(e.idle, j.waiting), e.live.LastPause(w.now)))
		w.require(stuck <= w.limits.Stall+2*checkLimit, "S1: the stall timeout was not applied")
	case w.now.Sub(j.waiting) > w.limits.Stall:
		w.seen["long wait"]++
	}
	return j.failed
}

// checkStall checks that the proxy could not have known better than to end an attempt.
func (c *client) checkStall(j *job) {
	w, e := c.w, j.engine
	if w.router != nil {
		w.require(e.broken() || !j.Beats() || w.now.Sub(e.disturbed) < checkLimit, "S0: a stream with heartbeats has lost its place")
		return
	}
	settled := w.now.Sub(liveness.Latest(e.since, e.late)) > 2*time.Second
	w.require(e.condition != paused || !settled, "S1: a request has stalled in a pause")
	visible := e.plugin || w.now.Sub(e.live.LastToken()) < w.limits.Stall
	w.require(e.condition != running || !visible, "S0: a request has lost its place")
	if !e.broken() && !e.plugin { // it cannot be told from a hang behind the server
		c.meetsLookalike()
	}
}

// close ends an attempt, and describes its failure.
func (c *client) close(j *job) Failure {
	e := j.engine
	j.Close()
	j.fail(Abandoned)
	c.w.trace("request", c.id, "leaves", slices.Index(c.w.engines, e), "with cause", j.cause, "at", c.tokens)
	e.jobs = slices.DeleteFunc(e.jobs, func(other *job) bool { return other == j })
	if j.cause != Abandoned {
		e.due = c.w.now
	}
	c.w.unjudged = append(c.w.unjudged, j)
	f := Failure{Cause: j.cause, Targets: []Target{{e.live, AllRanks}}, Rank: AllRanks, Tokens: c.tokens, Returns: true, Cramped: j.cause == Refused}
	if !c.streamed {
		f.Ran = c.w.now.Sub(j.sent)
	} else if !j.first.IsZero() {
		f.Ran = j.waiting.Sub(j.first)
	}
	if c.w.router != nil {
		c.w.router.describe(j, &f)
	}
	c.last = f.Cause
	return f
}

func (c *client) relay() {
	w, j := c.w, c.current
	if j.position > c.tokens && (c.streamed || j.position == c.length) {
		if j.first.IsZero() {
			j.first = w.now
			j.Generating(w.now)
			c.course.Succeeded(w.now, Target{j.Decoder, AllRanks})
			w.seen["continued"] += choose(j.Purpose == Continue, 1, 0)
		}
		c.tokens, c.course.Stage, j.waiting, j.engine.progress = j.position, Answered, w.now, w.now
		c.forgive(j)
	}
	c.ended = c.tokens == c.length
	if c.ended || c.watch(j) {
		if c.moving != nil {
			c.stay()
		}
		f := c.close(j)
		c.current = nil
		if !c.ended {
			c.course.Fail(w.now, j.Attempt, f)
			if c.holdsBack() && (f.Cause == Other || f.Cause == Refused && w.router != nil) {
				c.startAgain()
			}
		}
		return
	}
	if wanted := j.engine.moving && !j.first.IsZero() && c.moving == nil; wanted && c.course.BeginMove(w.now, j.Attempt) {
		c.moving = c.send(WarmUp, w.engines)
		if c.moving == nil {
			c.course.NoTarget(w.now)
		}
		others := slices.DeleteFunc(slices.Clone(j.engine.jobs), func(j *job) bool { return j.client.current != j || j.client.moving == nil })
		w.require(len(others) <= MaxMoves, "S4: too many streams move at once")
	}
}

func (c *client) advanceMove() {
	w, j := c.w, c.moving
	if j.Purpose != WarmUp {
		c.current.waiting = c.current.waiting.Add(tick)
	}
	switch begun := j.position > j.from; {
	case c.watch(j):
		c.stay()
	case begun && j.Purpose == WarmUp:
		c.close(j)
		c.course.Warmed(w.now, j.Attempt)
		if next := c.send(Switch, []*engine{j.engine}); next != nil {
			c.moving = next
		} else {
			c.stay()
		}
	case begun:
		c.course.Moved()
		c.close(c.current)
		c.current, c.moving = j, nil
		w.seen["moved"]++
	case j.Purpose == WarmUp:
	case c.course.Overdue(w.now, j.Attempt, c.current.failed):
		w.seen["overdue"]++
		c.stay()
	case j.Purpose == Switch:
		hidden := j.engine.full.After(j.sent) && !j.engine.disturbed.Before(j.sent)
		w.require(j.queued < 2*time.Second || hidden, "S4: a moving stream waits in a queue")
	}
}

func (c *client) stay() {
	if !c.moving.failed && !c.moving.engine.plugin { // it cannot be told from a hang
		c.meetsLookalike()
	}
	c.course.Stay(c.w.now, c.moving.Attempt, c.close(c.moving))
	c.moving = nil
}
