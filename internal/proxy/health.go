package proxy

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/resume"
)

var errUnchecked = errors.New("not checked yet")

// problems explains the states in which an engine can be although it passes its health checks.
var problems = map[liveness.State]error{
	liveness.Hung:     errors.New("its engine has had requests and made no step for --stall-timeout; it returns when it has generated a token again"),
	liveness.Paused:   errors.New("its engine is paused, as for a weight update"),
	liveness.Draining: errors.New("it finishes its requests, and then exits"),
}

// watcher sends one engine's health checks and probes, and carries out the verdicts of its state machine.
type watcher struct {
	fleet  *fleet
	engine *engine
	log    *slog.Logger
	survey survey
	met    bool     // the engine has passed a check
	known  []string // the identity of the server that survey describes; nil if another one may have taken over the address

	probe   background[liveness.Probe]
	overdue background[liveness.Report] // a health check that waits longer than the others
	loads   background[[]byte]          // a request for the load of an engine whose checks are late
	warned  atomic.Bool                 // the engine has rejected a probe
}

// background runs one request at a time beside the health checks.
type background[T any] struct{ result chan T }

func (b *background[T]) start(f *fleet, request func() T) {
	if b.result == nil {
		result := make(chan T, 1)
		b.result = result
		f.tasks.Go(func() { result <- request() })
	}
}

// take returns the result of a finished request once, and otherwise the zero value.
func (b *background[T]) take() (value T) {
	select {
	case value = <-b.result:
		b.result = nil
	default:
	}
	return value
}

// watch checks an engine's health until it is removed or ctx ends.
func (f *fleet) watch(ctx context.Context, e *engine) {
	w := &watcher{fleet: f, engine: e, log: f.cfg.Log.With("role", e.role, "url", e.URL)}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for w.check(ctx) {
		pause := min(f.cfg.ProbeInterval, 100*time.Millisecond) // failing requests must not cause a flood of checks
		time.Sleep(pause)
		select {
		case <-time.After(f.cfg.ProbeInterval - pause):
		case <-e.wake:
		case <-ctx.Done():
			return
		}
	}
}

// answerOf classifies the error of a health check.
func answerOf(err error) liveness.Answer {
	switch {
	case err == nil:
		return liveness.OK
	case errors.Is(err, errLate):
		return liveness.Late
	case errors.Is(err, errStatus):
		return liveness.BadStatus
	case errors.Is(err, syscall.ECONNREFUSED):
		return liveness.Refused
	}
	return liveness.Unreachable
}

var claims = map[string]liveness.Claim{"paused": liveness.SaysPaused, "draining": liveness.SaysDraining}

// readReport reads the header of an answer to a health check that has just arrived. The header is nil if the check has failed.
func readReport(header http.Header) (r liveness.Report) {
	if header == nil {
		return r
	}
	r.At, r.Claim = time.Now(), claims[header.Get(resume.StateHeader)]
	r.Silence, r.HasSteps = parseSeconds(header.Get(resume.StalledHeader))
	return r
}

// check makes one health check. It returns false if there must be no more.
func (w *watcher) check(ctx context.Context) bool {
	f, e, began := w.fleet, w.engine, time.Now()
	identity, header, err := f.probe(ctx, e)
	c := liveness.Check{Began: began, Answer: answerOf(err), Report: readReport(header)}
	w.survey.load = nil
	switch overdue := w.overdue.take(); c.Answer {
	case liveness.OK:
		if !f.cfg.Router {
			w.noticeRouter(ctx, header)
			w.survey.update(ctx, f, e, !slices.Equal(identity, w.known))
		}
		w.known, c.Probe = identity, w.probe.take()
		if w.probe.result != nil {
			c.Probe = liveness.Running
		}
	case liveness.Late:
		c.Report = overdue
		w.overdue.start(f, func() liveness.Report {
			_, header, _ := f.getURL(ctx, e.URL+"/health", f.keyOf(e), f.cfg.StallTimeout)
			return readReport(header)
		})
		w.loads.take()
		if f.isSGLang(e) { // its /health waits for a long prefill, whose progress only the load shows
			w.loads.start(f, func() []byte { return f.readLoads(ctx, e) })
		}
	default:
		w.known = nil
		if c.Answer == liveness.BadStatus && e.takesProbes { // only the counters show the progress of answers that are not streamed
			metrics, _ := f.get(ctx, e, "/metrics")
			f.recordCounters(e, began, metrics)
		}
	}
	if ctx.Err() != nil {
		return false
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	c.Restarted = err == nil && e.identity != nil && !slices.Equal(identity, e.identity)
	w.observe(ctx, c, err)
	// A faulted engine stays in the fleet even if it is no longer listed, because DNS drops a pod that the pause makes unready.
	if needed := e.requests > 0 || e.live.Faulted() || e.live.OwesVerdict(); e.listed == 0 && !needed {
		e.live.Remove()
		f.endRun(e, false)
		f.engines = slices.DeleteFunc(f.engines, func(other *engine) bool { return other == e })
		f.tellWaiters(time.Now(), e)
		w.log.Info("instance removed")
		return false
	}
	if err == nil && !e.live.State().Down() {
		e.passed = began
		w.refresh(ctx, identity, header)
	}
	f.reportLoad(e, &w.survey)
	f.publish(e)
	return true
}

// observe completes a check that has ended with err, and passes it to the state machine. The caller holds the lock.
func (w *watcher) observe(ctx context.Context, c liveness.Check, err error) {
	f, e := w.fleet, w.engine
	switch c.Answer {
	case liveness.OK:
		var claim liveness.Claim
		claim, err = f.recordFault(e, &w.survey)
		c.Report.Claim = cmp.Or(claim, c.Report.Claim)
		f.joinGroup(e)
	case liveness.Refused:
		f.groups.refused(e)
	}
	c.Now, c.Progress = time.Now(), e.progressed.get()
	c.VLLM, c.Counted, c.HasLoad = e.takesProbes, e.counters.Known, w.survey.load != nil
	for _, rank := range w.survey.load {
		c.Waiting, c.Deferred = c.Waiting+rank.Waiting, c.Deferred+rank.Deferred
	}
	before, run, model := e.live.State(), e.live.Run(), e.offer.Model()
	if probe := e.live.Observe(c); probe {
		w.probe.start(f, func() liveness.Probe { return w.askToken(ctx, model) })
	}
	if e.live.Run() != run {
		f.endRun(e, c.Restarted)
	}
	state, first := e.live.State(), e.problem == errUnchecked
	e.problem = either(state == liveness.Working, nil, cmp.Or(err, problems[state]))
	switch {
	case state == before && !first:
	case state == liveness.Paused:
		w.log.Warn("instance is paused", "error", e.problem)
	case state != liveness.Working:
		w.log.Warn(either(e.ready(), "instance is busy", "instance is not ready"), "state", state.String(), "error", e.problem)
	case !before.Down():
		w.log.Info("instance answers again")
	}
}

// refresh records what a live engine has said about itself, and begins its run if it has none. The caller holds the lock.
func (w *watcher) refresh(ctx context.Context, identity []string, header http.Header) {
	f, e := w.fleet, w.engine
	e.replays, e.store = header.Get(resume.Header) == resume.Protocol, header.Get(resume.StoreHeader)
	e.checksState = e.replays && header.Get(resume.NotesHeader) == resume.State
	e.wrapsAll = e.replays && header.Get(resume.WholeHeader) == resume.Protocol
	off := strings.FieldsFunc(header.Get(resume.OffHeader), func(r rune) bool { return r == ',' })
	if len(off) > 0 && !slices.Equal(off, e.featuresOff) {
		w.log.Warn("features of the instance's plugin are off; its log says why", "features", off)
	}
	e.featuresOff, e.model = off, header.Get(resume.ModelHeader)
	e.inner, _ = strconv.Atoi(header.Get(decodersHeader))
	begins := e.identity == nil
	if begins {
		f.beginRun(ctx, e, identity)
	}
	f.setRanks(e, e.rankNumbers(w.survey.numbers))
	if begins && f.cfg.Router {
		w.log.Info("router accepts connections")
	} else if begins && e.problem == nil {
		w.log.Info("instance is ready", "ranks", len(e.ranks), "model", e.offer.Model(), "reports_load", w.survey.load != nil, "plugin", e.replays)
	}
	for _, r := range e.ranks {
		r.instance.Weights = header.Get(resume.WeightsHeader)
		if r.instance.Index.Unconfirmed(f.now()) > 0.5 && !e.warned {
			e.warned = true
			w.log.Warn("KV events do not confirm the prompts that were routed, so the proxy uses its routing history; " +
				"check the events port, --tokenizer, and that the engine caches prefixes")
		}
	}
}
