package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/pool"
	"github.com/serry-project/serry/examples/moe/serve"
)

// watcher collects the events of all ranks, and compares their output with the reference answers. It is safe for concurrent use: mu guards
// its mutable fields, and each method either takes mu or requires the caller to hold it.
type watcher struct {
	mu      sync.Mutex
	begin   time.Time
	scr     screen
	prompts []string
	want    []serve.Answer
	ranks   int
	total   int // the number of tokens in all reference answers
	changed chan struct{}

	// newWatcher sets these fields for the byte model, and workload.watcher overrides them for the model in use.
	unit       string                   // what a token is called
	wantTokens [][]int32                // the tokens of each answer in want, including a final stop token
	decode     func(token int32) []byte // returns a token's text, which is empty for a stop token

	text    [][]byte
	hashes  [][]uint64
	owner   []int
	moved   []time.Time // by request: when its owner last changed
	tokens  int
	times   []time.Time // when each token was generated
	differs []string
	early   []map[int]serve.Event // by request and position: tokens that arrived before their predecessors

	procs    []*process                   // the latest process of each rank
	waits    []string                     // descriptions of the conditions that until is waiting for
	epoch    uint64                       // the latest epoch in which a step was completed
	first    time.Time                    // when the first step of the run was reported
	sets     map[uint64][]int             // by epoch: the active ranks of its steps
	steps    map[uint64]map[int]time.Time // by epoch and rank: when the rank completed its first step in that epoch
	views    map[uint64]viewRecord        // by epoch
	taken    map[takeoverKey]takeoverRecord
	restored map[uint64][]engine.Restored // by step
	final    []*serve.Answer              // by request: the full answer that a rank reported at the end
	stats    map[int]*serve.Stats
}

// process is what the watcher knows about one process of a rank. The watcher's lock guards it.
type process struct {
	pid           int
	tries         int // how many processes of this rank in a row have ended before they served
	started       time.Time
	joining       time.Time // when it called Join
	served        time.Time // when it completed its first step
	heard         time.Time // when its latest event arrived
	entered, last uint64    // the epochs of its first and its latest step
	answers       int       // how many full answers it has reported
	kill          *kill     // set if a signal has killed it, or the demo is about to
	ended         bool
}

func (p *process) serves() bool { return !p.served.IsZero() }

// viewRecord records a membership view: when the first rank installed it, and its active ranks.
type viewRecord struct {
	at     time.Time
	active []int
}

// takeoverKey identifies a takeover by the step in which it happened and the dead rank whose requests were reassigned.
type takeoverKey struct {
	step uint64
	from int
}

// takeoverRecord records the epoch of a takeover and the requests that were reassigned.
type takeoverRecord struct {
	epoch    uint64
	requests []int
}

func newWatcher(scr screen, prompts []string, want []serve.Answer, ranks, total int) *watcher {
	n := len(prompts)
	w := &watcher{
		begin: time.Now(), scr: scr, prompts: prompts, want: want, ranks: ranks, total: total, changed: make(chan struct{}),
		text: make([][]byte, n), hashes: make([][]uint64, n), owner: make([]int, n), moved: make([]time.Time, n), final: make([]*serve.Answer, n),
		sets: map[uint64][]int{}, steps: map[uint64]map[int]time.Time{}, views: map[uint64]viewRecord{}, taken: map[takeoverKey]takeoverRecord{},
		stats: map[int]*serve.Stats{}, restored: map[uint64][]engine.Restored{},
	}
	w.unit, w.decode = "bytes", func(token int32) []byte { return []byte{byte(token)}[:min(token, 1)] }
	for _, a := range want {
		tokens := make([]int32, len(a.Hashes))
		for i, b := range a.Text[:min(len(a.Text), len(tokens))] {
			tokens[i] = int32(b)
		}
		w.wantTokens = append(w.wantTokens, tokens)
	}
	for range ranks {
		w.procs = append(w.procs, &process{})
	}
	for i := range w.owner {
		w.owner[i] = -1
		w.early = append(w.early, map[int]serve.Event{})
	}
	return w
}

// say shows a message on the screen, with the time since the start.
func (w *watcher) say(m severity, f string, a ...any) {
	w.scr.event(m, fmt.Sprintf("%7.3fs  %s", time.Since(w.begin).Seconds(), fmt.Sprintf(f, a...)))
}

// event records an event from a rank, and checks it against the reference and the events of the other ranks.
func (w *watcher) event(e serve.Event) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if e.Rank < 0 || e.Rank >= w.ranks {
		return
	}
	at, p := time.Unix(0, e.Time), w.procs[e.Rank]
	p.heard = time.Now()
	switch e.Kind {
	case "token":
		w.token(e, at)
	case "view":
		if v, ok := w.views[e.Epoch]; !ok || at.Before(v.at) {
			w.views[e.Epoch] = viewRecord{at, e.Active}
		}
	case "step":
		if w.steps[e.Epoch] == nil {
			w.steps[e.Epoch] = map[int]time.Time{}
		}
		w.steps[e.Epoch][e.Rank] = at
		if was, ok := w.sets[e.Epoch]; ok && !slices.Equal(was, e.Active) {
			w.differ("rank %d: epoch %d has ranks %v, but another rank reported %v", e.Rank, e.Epoch, e.Active, was)
		}
		w.sets[e.Epoch] = e.Active
		p.last = e.Epoch
		if !p.serves() {
			p.served, p.entered, p.tries = at, e.Epoch, 0
		}
		if w.first.IsZero() {
			w.first = at
		}
		if e.Epoch > w.epoch {
			w.epoch = e.Epoch
			w.say(plain, "epoch %d: active ranks %v", e.Epoch, e.Active)
		}
	case "taken":
		key := takeoverKey{e.Step, e.From}
		was, ok := w.taken[key]
		if ok && !slices.Equal(was.requests, e.Requests) {
			w.differ("rank %d: took over requests %v of rank %d, but another rank reported %v", e.Rank, e.Requests, e.From, was.requests)
		}
		w.taken[key] = takeoverRecord{max(was.epoch, e.Epoch), e.Requests}
	case "restored":
		w.restored[e.Step] = e.Restored
	case "joining":
		p.joining = at
	case "answer":
		w.answer(e)
	case "done":
		w.stats[e.Rank] = e.Stats
	}
	w.signal()
}

// signal wakes the callers of until, so that they check their conditions again. The caller must hold the lock.
func (w *watcher) signal() {
	close(w.changed)
	w.changed = make(chan struct{})
}

// token records a generated token and compares it with the reference. A rank that takes over a request reports its last token again, and
// both reports must agree. The caller must hold the lock.
func (w *watcher) token(e serve.Event, at time.Time) {
	r := e.Request
	if r < 0 || r >= len(w.want) {
		w.differ("rank %d: a byte for unknown request %d", e.Rank, r)
		return
	}
	if w.owner[r] != e.Rank && w.owner[r] >= 0 {
		w.moved[r] = at
	}
	w.owner[r] = e.Rank
	a := &w.want[r]
	switch {
	case e.Pos >= len(a.Hashes):
		w.differ("request %d, byte %d, rank %d: the reference has only %d", r, e.Pos, e.Rank, len(a.Hashes))
	case a.Hashes[e.Pos] != e.Hash:
		w.differ("request %d, byte %d, rank %d: the logits differ", r, e.Pos, e.Rank)
	case w.wantTokens[r][e.Pos] != int32(e.Token):
		w.differ("request %d, byte %d, rank %d: the byte differs", r, e.Pos, e.Rank)
	}
	switch n := len(w.hashes[r]); {
	case e.Pos < n:
		if w.hashes[r][e.Pos] != e.Hash {
			w.differ("request %d, byte %d: two ranks gave different logits", r, e.Pos)
		}
		return
	case e.Pos > n: // earlier tokens are still in the stdout pipe of the previous owner
		w.early[r][e.Pos] = e
		return
	}
	for ok := true; ok; e, ok = w.early[r][len(w.hashes[r])] {
		delete(w.early[r], e.Pos)
		w.hashes[r] = append(w.hashes[r], e.Hash)
		w.text[r] = append(w.text[r], w.decode(int32(e.Token))...)
		w.tokens++
		w.times = append(w.times, time.Unix(0, e.Time))
	}
}

// answer compares a rank's full answer to a request with the reference. The caller must hold the lock.
func (w *watcher) answer(e serve.Event) {
	r := e.Request
	if r < 0 || r >= len(w.want) || e.Answer == nil {
		w.differ("rank %d: an answer to unknown request %d", e.Rank, r)
		return
	}
	w.procs[e.Rank].answers++
	a := &w.want[r]
	if string(e.Answer.Text) != string(a.Text) {
		at := 0
		for at < len(a.Text) && at < len(e.Answer.Text) && a.Text[at] == e.Answer.Text[at] {
			at++
		}
		w.differ("request %d, at the end, rank %d: %d bytes, the reference has %d; they differ from byte %d on", r, e.Rank, len(e.Answer.Text), len(a.Text), at)
	} else if !slices.Equal(e.Answer.Hashes, a.Hashes) {
		w.differ("request %d, at the end, rank %d: the logits differ", r, e.Rank)
	}
	w.final[r] = e.Answer
}

const maxDiffers = 20

func (w *watcher) differ(f string, a ...any) {
	if len(w.differs) < maxDiffers {
		w.differs = append(w.differs, fmt.Sprintf(f, a...))
	}
}

// until waits until cond, which it calls with the lock held, is true. If ctx ends first, it returns the context's cause. what describes the
// condition for the watchdog's message.
func (w *watcher) until(ctx context.Context, what string, cond func() bool) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.waits = append(w.waits, what)
	defer func() {
		i := slices.Index(w.waits, what)
		w.waits = slices.Delete(w.waits, i, i+1)
	}()
	for !cond() {
		ch := w.changed
		w.mu.Unlock()
		select {
		case <-ch:
		case <-ctx.Done():
		}
		w.mu.Lock()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	return nil
}

// changedChan returns a channel that is replaced at every event. Two equal results mean that nothing has happened in between.
func (w *watcher) changedChan() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.changed
}

// stallError returns the error for a run that has made no progress for d. It names the stopped processes, or if there are none, says when each
// rank last reported.
func (w *watcher) stallError(d time.Duration) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	var stopped, silent []string
	for rank, p := range w.procs {
		switch {
		case p.ended:
			silent = append(silent, fmt.Sprintf("rank %d has ended", rank))
		case isStopped(p.pid):
			stopped = append(stopped, fmt.Sprintf("rank %d (process %d) is stopped: resume it with kill -CONT %d, or have it replaced with kill -9 %d", rank, p.pid, p.pid, p.pid))
		case p.heard.IsZero():
			silent = append(silent, fmt.Sprintf("rank %d (process %d) has not reported yet", rank, p.pid))
		default:
			silent = append(silent, fmt.Sprintf("rank %d (process %d) last reported %.1f s ago", rank, p.pid, time.Since(p.heard).Seconds()))
		}
	}
	who := strings.Join(stopped, "; ")
	if len(stopped) == 0 {
		who = strings.Join(silent, ", ") + "; set SERRY_LOG=info for more detail, or raise --patience on a slow machine"
	}
	return fmt.Errorf("no progress for %v, waiting for %s: %s", d, strings.Join(w.waits, " and "), who)
}

// isStopped reports whether a process is stopped, by SIGSTOP for example. It returns false on systems without /proc.
func isStopped(pid int) bool {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, rest, _ := strings.Cut(string(b), ") ") // the state follows the command name, which may contain spaces
	return err == nil && strings.HasPrefix(rest, "T")
}

// down returns the ranks that are not serving. The caller must hold the lock, as for all methods from here to verdict.
func (w *watcher) down() (ranks []int) {
	for rank, p := range w.procs {
		active := slices.Contains(w.sets[w.epoch], rank) // an evicted rank may still have its process
		if p.ended || !p.serves() || !active {
			ranks = append(ranks, rank)
		}
	}
	return ranks
}

// allMembersGone reports whether all members of the world have ended, so that a replacement has no member to join.
func (w *watcher) allMembersGone() bool {
	var members []pool.Member
	for _, p := range w.procs {
		members = append(members, pool.Member{Started: p.started, Served: p.serves(), Ended: p.ended})
	}
	return pool.AllGone(members, w.first)
}

// answered reports whether some rank has reported the full answers to all prompts.
func (w *watcher) answered() bool {
	return slices.ContainsFunc(w.procs, func(p *process) bool { return p.answers == len(w.want) })
}

// noticed returns when any rank first installed a view without the given rank, in an epoch later than after. It returns the zero time if
// none has.
func (w *watcher) noticed(rank int, after uint64) (at time.Time) {
	for e, v := range w.views {
		if e > after && !slices.Contains(v.active, rank) && (at.IsZero() || v.at.Before(at)) {
			at = v.at
		}
	}
	return at
}

// resumed returns the first epoch later than after that lacks the given rank and in which all active ranks have completed a step. last is
// when the slowest of them did.
func (w *watcher) resumed(rank int, after uint64) (epoch uint64, last time.Time, ok bool) {
	for e, set := range w.sets {
		if e <= after || (ok && e > epoch) || slices.Contains(set, rank) || len(w.steps[e]) < len(set) {
			continue
		}
		epoch, last, ok = e, time.Time{}, true
		for _, at := range w.steps[e] {
			if at.After(last) {
				last = at
			}
		}
	}
	return epoch, last, ok
}

// takenFrom returns how many of a rank's requests were reassigned in its first takeover in an epoch later than after.
func (w *watcher) takenFrom(rank int, after uint64) int {
	var first takeoverRecord
	for key, t := range w.taken {
		if key.from == rank && t.epoch > after && (first.epoch == 0 || t.epoch < first.epoch) {
			first = t
		}
	}
	return len(first.requests)
}

// rate returns the tokens per second between two times.
func (w *watcher) rate(from, to time.Time) float64 {
	n, d := 0, to.Sub(from).Seconds()
	for _, t := range w.times {
		if t.After(from) && !t.After(to) {
			n++
		}
	}
	if d <= 0 {
		return 0
	}
	return float64(n) / d
}

// verdict returns the differences from the reference, once all ranks have exited. Every rank must have reported all answers, unless it was
// killed and another rank has reported them.
func (w *watcher) verdict() []string {
	bad := slices.Clone(w.differs)
	for r, p := range w.procs {
		if p.answers != len(w.want) && (p.kill == nil || !w.answered()) {
			bad = append(bad, fmt.Sprintf("rank %d has given %d answers of %d", r, p.answers, len(w.want)))
		}
	}
	for r := range w.want {
		// The last token may be missing: its rank can die before reporting it, and no other rank takes over a finished request.
		if n := len(w.hashes[r]); n < len(w.want[r].Hashes)-1 || len(w.early[r]) > 0 {
			bad = append(bad, fmt.Sprintf("request %d: no rank reported byte %d", r, n))
		}
	}
	return bad
}

// view returns a snapshot of the progress, for the screen.
func (w *watcher) view() view {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now()
	span := min(now.Sub(w.begin), time.Second)
	v := view{
		at: now.Sub(w.begin), tokens: w.tokens, total: w.total, rate: w.rate(now.Add(-span), now),
		epoch: w.epoch, active: slices.Clone(w.sets[w.epoch]), ranks: w.ranks, unit: w.unit,
	}
	for i := range w.text {
		v.rows = append(v.rows, row{
			owner: w.owner[i], moved: now.Sub(w.moved[i]) < 1500*time.Millisecond,
			prompt: w.prompts[i], text: string(w.text[i]), done: len(w.hashes[i]) == len(w.want[i].Hashes), want: len(w.want[i].Hashes),
		})
	}
	return v
}

// startUpdates starts a goroutine that updates the screen every 100 ms, until stop is called.
func (w *watcher) startUpdates() (stop func()) {
	quit, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		t := time.NewTicker(100 * time.Millisecond)
		defer t.Stop()
		for {
			w.scr.update(w.view())
			select {
			case <-t.C:
			case <-quit:
				return
			}
		}
	}()
	return func() { close(quit); <-done }
}
