package mooncake

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/transport/rma"
)

// Inference engines make their blocking calls from a few threads, which all peers share. Calls that
// wait for a silent peer would soon hold all of them, so most of those calls fail early.
const (
	// After briefSilence, at most briefWaiters calls go on waiting. The peer discards the writes of
	// the others, because their lease has ended.
	briefSilence = rma.WriteLease + time.Second
	briefWaiters = 4
	// After longSilence, only one call does.
	longSilence = 15 * time.Second

	watchEvery = 50 * time.Millisecond
	// pausedAfter is the gap between two checks after which this process counts as having been paused.
	pausedAfter = time.Second
)

var errSilent = errors.New("so the call fails early, to keep threads free for other peers")

// wait is the state of one blocking call.
type wait struct {
	call    *Pending
	peer    string
	moving  bool // it waits for data, and not for a description of its peer
	silence time.Duration
}

// shareSilence gives all calls of a peer that peer's silence. The clock of its data decides. If no
// call has got that far, the longest wait for its description does.
func shareSilence(waits []wait) {
	peers := map[string]wait{}
	for _, w := range waits {
		known, seen := peers[w.peer]
		longer := w.moving == known.moving && w.silence > known.silence
		if !seen || longer || w.moving && !known.moving {
			peers[w.peer] = w
		}
	}
	for i := range waits {
		waits[i].silence = peers[waits[i].peer].silence
	}
}

// excess returns the calls that must fail, given all calls with the oldest first. The limits hold
// for all peers together, since a lost host silences several. With patient, a brief silence fails
// no call.
func excess(waits []wait, patient bool) (failed []wait) {
	brief, long := 0, 0
	for _, w := range waits {
		switch {
		case w.silence < briefSilence:
		case w.silence >= longSilence && long > 0, brief == briefWaiters && !patient:
			failed = append(failed, w)
		case w.silence >= longSilence:
			brief, long = brief+1, 1
		default:
			brief++
		}
	}
	return failed
}

// silenceWatch checks the blocking calls of an engine while there are any. activeBatches.mu guards it.
type silenceWatch struct {
	patient bool // see Engine.BearPauses
	timer   *time.Timer
	running bool
	waits   []wait    // scratch space
	last    time.Time // the last check
	awake   time.Time // since when this process has not been paused
}

func (w *silenceWatch) start(a *activeBatches) {
	switch {
	case w.running:
		return
	case w.timer == nil:
		w.timer = time.AfterFunc(watchEvery, func() { w.check(a) })
	default:
		w.timer.Reset(watchEvery)
	}
	w.running = true
}

func (w *silenceWatch) check(a *activeBatches) {
	defer bug.Caught()
	a.mu.Lock()
	defer a.mu.Unlock()
	now := time.Now()
	if now.Sub(w.last) > pausedAfter {
		w.awake = now
	}
	w.last, w.running = now, false
	w.collect(a, now)
	defer clear(w.waits)
	if len(w.waits) > 0 {
		w.start(a)
	}
	if !slices.ContainsFunc(w.waits, func(x wait) bool { return x.silence >= briefSilence }) {
		return
	}
	shareSilence(w.waits)
	slices.SortFunc(w.waits, func(x, y wait) int { return x.call.began.Compare(y.call.began) })
	for _, x := range excess(w.waits, w.patient) {
		silence := x.silence.Round(time.Second)
		x.call.cancel(fmt.Errorf("silent for %v, %w", silence, errSilent))
	}
}

// collect fills w.waits with the blocking calls that have not been cancelled.
func (w *silenceWatch) collect(a *activeBatches, now time.Time) {
	w.waits = w.waits[:0]
	for p := range a.all {
		if !p.blocking || p.ctx.Err() != nil {
			continue
		}
		x := wait{call: p, peer: p.batch.Peer}
		if to := p.moving.Load(); to != nil {
			x.moving, x.silence = true, to.silence(p.batch.Op)
		} else {
			x.silence = now.Sub(p.began) - time.Duration(p.askingAt.Load())
		}
		// Reads that need no help from the peer leave its clock running, so a later write must not inherit it.
		x.silence = min(x.silence, now.Sub(p.began), now.Sub(w.awake))
		w.waits = append(w.waits, x)
	}
}

// silence returns for how long transfers have waited for the peer without a byte from it.
func (p *peer) silence(op device.Op) time.Duration {
	if p.foreign != nil {
		return p.foreign.Silence()
	}
	if d, waiting := engineport.Silence(p.native, op); waiting {
		return d
	}
	return 0
}

// BearPauses keeps a brief silence from failing any call. It is for callers to whom one failed
// write costs more than a wait, because they then shun the peer.
func (e *Engine) BearPauses() {
	e.active.mu.Lock()
	defer e.active.mu.Unlock()
	e.active.watch.patient = true
}
