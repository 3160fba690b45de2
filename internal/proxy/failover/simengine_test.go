package failover

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// condition is the truth about an engine, which the state machines never see.
type condition uint8

const (
	running condition = iota
	paused
	faulted     // paused by its group's fault tolerance
	terminating // after SIGTERM
	hung        // its server answers
	frozen      // its server does not answer
	raised      // its engine has ended with an exception, and its server lives
	killed
)

// engine models an instance, and the driver of its state machine.
type engine struct {
	w     *world
	live  *liveness.Instance
	group *group

	vllm, plugin, beats, hasLoad, caches bool
	slots, prefill                       int // a prefill takes so many ticks

	room int // if it is not 0, the engine is smaller than the others, and continues streams only up to this token

	condition     condition
	since         time.Time
	failure       int // numbers the event that has broken it
	jobs          []*job
	late          time.Time // until then, it answers checks after lateDelay
	full          time.Time // until then, other clients take all slots that become free
	declinesUntil time.Time // until then, it answers 503
	cut           bool      // if it is frozen, its host accepts no connections either
	unwell        time.Time // since when its readiness probe has failed
	published     liveness.Summary
	moving        bool
	disturbed     time.Time // when it last had any trouble
	idle          time.Time // when it last made a step, or had nothing to do

	progress, heard       time.Time
	began, due, overdueAt time.Time // the running check, the next one, and the answer to an overdue one
	overdue               liveness.Report
	probing               bool
}

// group is a set of engines that fail together.
type group struct {
	members  []*engine
	tolerant bool
}

// job is an attempt as its engine sees it.
type job struct {
	*Attempt
	client *client
	engine *engine
	run    int

	prefill, from, position    int
	admitted, failed, forgiven bool
	cause                      Cause
	queued                     time.Duration
	waiting, first             time.Time // since when the proxy has got nothing, and when it got the first token
	heard                      time.Time // when the proxy last got any byte of the stream
	hurried                    bool      // the proxy has given it up, because it did not begin
	hit                        int       // the failure that has hit it
}

func (e *engine) broken() bool { return e.condition >= hung }

func (e *engine) steps() bool { return e.condition == running || e.condition == terminating }

func (e *engine) become(c condition, failure int) {
	e.w.trace("engine", slices.Index(e.w.engines, e), "has condition", c)
	if e.condition < hung || c == killed {
		e.since = e.w.now
	}
	e.condition, e.failure, e.disturbed = c, failure, e.w.now
	e.cut = e.cut && c == frozen
	for _, j := range e.jobs {
		e.affect(j)
	}
}

func (e *engine) affect(j *job) {
	if j.hit == 0 && e.failure != 0 {
		j.hit, j.client.hits[e.failure] = e.failure, true
	}
	switch e.condition {
	case killed:
		j.fail(Broken)
	case raised:
		j.fail(Errored)
	case faulted:
		j.fail(Faulted)
	}
}

func (j *job) fail(cause Cause) {
	if !j.failed {
		j.failed, j.cause = true, cause
	}
}

// crash breaks an engine. A fault-tolerant group then pauses, and any other stops at once and dies rank by rank.
func (e *engine) crash(c condition) {
	w := e.w
	w.failures++
	failure, restart := w.failures, w.draw(10, 150)
	for n, m := range e.group.members {
		then := func(after time.Duration, c condition) {
			w.after(after, func() {
				if m.failure == failure {
					m.become(c, choose(c == running, 0, failure))
				}
			})
		}
		switch {
		case m == e:
			m.become(c, failure)
		case m.broken():
			continue
		case m.condition == terminating: // its port does not open again
			m.become(killed, failure)
		case e.group.tolerant:
			m.late = time.Time{}
			m.become(faulted, failure)
			then(8*time.Second, running)
			continue
		default:
			m.become(hung, failure)
			if c >= raised {
				then(time.Duration(n+1)*tick, killed)
			}
		}
		if w.restarts {
			then(restart, killed)
			then(restart+10*time.Second, running)
		}
	}
}

func (e *engine) accept(j *job) {
	e.jobs = append(e.jobs, j)
	switch e.condition {
	case killed:
		j.fail(Unsent)
	case terminating:
		j.fail(choose(e.vllm, Unsent, Overloaded))
	case faulted:
		j.fail(TurnedAway)
	default:
		if e.w.now.Before(e.declinesUntil) {
			e.w.seen["declined"]++
			j.fail(Overloaded)
		}
		e.affect(j)
		// A rank that has hung while it was idle looks like a survivor of its group's recovery.
		if hungIdle := e.condition == hung && e.idle.After(e.since); hungIdle && e.group.tolerant && e.plugin {
			j.client.meetsLookalike()
		}
		if e.room > 0 && !j.LessRoom {
			j.fail(Refused)
		}
	}
}

// step admits jobs in their order, and gives each running one a token.
func (e *engine) step() {
	now, free := e.w.now, e.slots
	troubled := e.condition != running || e.live.Leaving
	if troubled || now.Before(e.late) || now.Before(e.declinesUntil) {
		e.disturbed = now
	}
	unnoticed := len(e.jobs) == 0 && now.Sub(e.idle) <= tick
	if !e.broken() || unnoticed {
		e.idle = now
	}
	if e.condition == terminating && len(e.jobs) == 0 && now.Sub(e.since) > 2*time.Second {
		e.become(killed, e.failure)
	}
	for _, j := range e.jobs {
		e.beat(j)
		switch c := j.client; {
		case j.failed || j.position == c.length || !e.steps():
			continue
		case !j.admitted && (free <= 0 || now.Before(e.full)):
			j.queued += tick
			continue
		case j.prefill > 0:
			j.prefill--
		case e.room > 0 && j.position >= e.room:
			j.fail(Refused)
		case j.position == c.fatalToken:
			c.strike(j)
		default:
			j.position++
		}
		j.admitted = true
		free--
	}
	if e.steps() && now.Before(e.full) && now.After(e.late) { // its counters show the other clients' tokens
		e.progress = now
	}
}

// beat opens a stream and writes its heartbeats, as the engine's server does.
func (e *engine) beat(j *job) {
	now := e.w.now
	blocked := e.condition == paused && !e.caches && e.live.State() == liveness.Paused // an update holds up its streams
	if e.condition >= frozen || blocked && e.w.router == nil || j.failed || !j.client.streamed {
		return
	}
	pluginOpens := e.w.router != nil && (j.Purpose == Continue || e.beats && now.Sub(j.sent) >= 2*time.Second)
	if j.opened.IsZero() && (e.vllm || pluginOpens || j.position > j.from) {
		j.Opened(now)
	}
	if e.beats && !j.opened.IsZero() && now.Sub(j.heard) >= 2*time.Second {
		j.heard = now
		j.Heartbeat(now, now.Sub(e.idle))
	}
}

// answer returns what the server says to a check.
func (e *engine) answer() (liveness.Answer, liveness.Report) {
	r := liveness.Report{At: e.w.now, HasSteps: e.plugin}
	switch c := e.condition; {
	case c == killed, c == terminating && e.vllm:
		return liveness.Refused, liveness.Report{}
	case c == raised, c == terminating && !e.plugin:
		return liveness.BadStatus, liveness.Report{}
	case c == frozen && e.cut:
		return liveness.Unreachable, liveness.Report{}
	case c == frozen, c == hung && !e.vllm && !e.plugin:
		return liveness.Late, liveness.Report{}
	case c == terminating:
		r.Claim = liveness.SaysDraining
	case c == paused:
		r.Claim = liveness.SaysPaused
	case c == faulted:
		r.Claim = liveness.SaysFaulted
	case e.plugin:
		r.Silence = e.w.now.Sub(e.idle)
	}
	return liveness.OK, r
}

// check advances the engine's health checks.
func (e *engine) check() {
	now := e.w.now
	if now.Equal(e.overdueAt) {
		_, e.overdue = e.answer()
	}
	if now.Before(e.due) {
		return
	}
	if e.began.IsZero() {
		e.began = now
	}
	c := liveness.Check{Began: e.began, Now: now, Progress: e.progress, VLLM: e.vllm, Counted: e.vllm && e.hasLoad}
	c.Answer, c.Report = e.answer()
	switch {
	case c.Answer == liveness.Unreachable && now.Sub(e.began) < checkLimit:
		return
	case c.Answer == liveness.Late || c.Answer == liveness.OK && now.Before(e.late):
		if now.Sub(e.began) < checkLimit {
			return
		}
		c.Answer, c.Report = liveness.Late, e.overdue
		if !e.overdueAt.After(now) {
			e.overdueAt = now.Add(lateDelay)
		}
	case c.Answer == liveness.OK:
		e.survey(&c)
	}
	if !c.Report.At.IsZero() {
		e.heard = now
	}
	e.began, e.due, e.overdue = time.Time{}, now.Add(time.Second), liveness.Report{}
	before := e.live.State()
	e.probing = e.live.Observe(c) || e.probing
	if after := e.live.State(); after != before {
		e.w.trace("engine", slices.Index(e.w.engines, e), "counts as", after)
		if before.Down() && after == liveness.Working && e.broken() { // it has hung before the first check after its restart
			for _, c := range e.w.clients {
				c.meetsLookalike()
			}
		}
	}
}

// probe models the kubelet. SGLang's plain /health waits for a token, so a pause or a hang fails it too.
func (e *engine) probe() {
	passes := e.condition == running && !e.w.now.Before(e.late) || e.vllm && e.condition == paused
	if passes || !e.w.probes {
		e.unwell = e.w.now
	}
	e.live.Unready = e.w.now.Sub(e.unwell) > 3*time.Second
	e.w.seen["unready"] += choose(e.live.Unready && e.live.Ready(), 1, 0)
}

func (e *engine) survey(c *liveness.Check) {
	if e.probing {
		c.Probe, e.probing = choose(e.steps(), liveness.Passed, liveness.Running), !e.steps()
	}
	c.HasLoad = e.hasLoad
	for _, j := range e.jobs {
		if !j.admitted && e.hasLoad {
			c.Waiting++
		}
		if j.admitted && e.steps() && e.hasLoad {
			e.progress, c.Progress = c.Now, c.Now
		}
	}
}
