package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/engineport"
)

const (
	// For a batch of up to spinBytes, the caller polls for up to spinTime before it sleeps, because a wake-up takes longer than the batch.
	spinBytes = 64 << 10
	spinTime  = 200 * time.Microsecond

	// confirmTime is how long a canceled batch waits for the peer to confirm that its writes have ended.
	confirmTime = time.Second
	timePerByte = 10 * time.Nanosecond

	maxSpareJobs = 64
)

// job is the state of one running batch. Each Peer keeps finished jobs, with their queues, for reuse.
type job struct {
	peer  *Peer
	queue device.Queue
	wake  func()
	woken chan struct{}
	stop  chan error // receives the reason when running.stop cancels the batch
	timer *time.Timer

	requests     []Request
	notification []byte
	bytes        int
	started      time.Time
	timeout      time.Duration
	patience     engineport.Patience // zero if only timeout counts
	outcome      [1]device.Completion
	before       gpu.Mark // the CUDA work that must finish before the batch is posted
	posted       bool
	complete     bool

	index  int // its position in running.jobs
	serial uint64
}

func (p *Peer) newJob() *job {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.spare); n > 0 {
		j := p.spare[n-1]
		p.spare = p.spare[:n-1]
		return j
	}
	j := &job{peer: p, queue: p.remote.NewQueue(), woken: make(chan struct{}, 1), stop: make(chan error, 1), timer: time.NewTimer(time.Hour)}
	j.timer.Stop()
	j.wake = func() {
		select {
		case j.woken <- struct{}{}:
		default:
		}
	}
	return j
}

func (j *job) free() {
	j.requests, j.notification, j.outcome[0], j.posted, j.complete = nil, nil, device.Completion{}, false, false
	j.patience = engineport.Patience{}
	p := j.peer
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.spare) < maxSpareJobs {
		p.spare = append(p.spare, j)
	}
}

func checkBatch(requests []Request, o *BatchOptions) (bytes int, err error) {
	switch {
	case len(requests) > MaxBatch:
		return 0, fmt.Errorf("%w: at most %d requests are allowed; split the batch", ErrInvalid, MaxBatch)
	case o.Timeout < 0:
		return 0, fmt.Errorf("%w: the timeout %v is negative", ErrInvalid, o.Timeout)
	}
	for i := range requests {
		if requests[i].Op > Write {
			return 0, fmt.Errorf("%w: request %d has the operation %d; want Read or Write", ErrInvalid, i, requests[i].Op)
		}
		if requests[i].Key == (Key{}) && len(requests[i].Local) > 0 {
			return 0, classified{fmt.Errorf("request %d has no Key: get one from Peer.Regions, or from the region's owner", i), ErrKey}
		}
		bytes += len(requests[i].Local)
	}
	return bytes, checkNotification(o.Notification)
}

// start checks a batch and posts it unless it must wait for a CUDA stream.
func (p *Peer) start(ctx context.Context, requests []Request, o BatchOptions) (*job, error) {
	e := p.engine
	bytes, err := checkBatch(requests, &o)
	if err == nil && p.ctx.Err() != nil {
		err = context.Cause(p.ctx)
	}
	if err != nil {
		return nil, p.batchError(len(requests), err)
	}
	j := p.newJob()
	j.requests, j.notification, j.bytes, j.started = requests, o.Notification, bytes, time.Now()
	j.timeout = cmp.Or(o.Timeout, max(e.settings.Timeout, e.settings.Timeout+time.Duration(bytes)*timePerByte))
	// Add the job before checking its memory. A concurrent Unregister then either stops the job or makes the check fail.
	if err = e.running.add(j); err == nil {
		var d *gpu.Device
		if d, err = e.regions.checkLocal(requests, o.UnregisteredLocal); err == nil {
			err = j.mark(ctx, d, o.Stream)
		}
		if err != nil {
			e.running.remove(j)
		}
	}
	if err != nil {
		j.free()
		return nil, p.batchError(len(requests), err)
	}
	if j.before == (gpu.Mark{}) {
		j.post()
	}
	return j, nil
}

func (j *job) post() {
	j.posted = true
	// After a timeout, the batch waits for confirmTime. A peer that cannot confirm is past the expiry by then.
	if q, ok := j.queue.(interface{ SetExpiry(time.Duration) }); ok {
		q.SetExpiry(max(j.timeout, j.timeout+confirmTime/2) - time.Since(j.started))
	}
	j.queue.Post(0, j.requests)
}

func (j *job) poll() bool {
	j.complete = j.complete || j.queue.Poll(j.outcome[:]) == 1
	return j.complete
}

func (j *job) spin() {
	for j.posted && j.bytes <= spinBytes && !j.poll() && time.Since(j.started) < spinTime {
		host.SchedYield()
	}
}

// finish waits for the data, sends the notification, and frees the job.
func (j *job) finish(ctx context.Context) error {
	p := j.peer
	defer j.free()
	err := j.await(ctx)
	p.engine.running.remove(j)
	if err == nil && j.notification != nil {
		err = j.notify(ctx)
	}
	p.counters.observe(time.Since(j.started), err)
	if err != nil {
		return p.batchError(len(j.requests), p.note(err))
	}
	return nil
}

func (j *job) await(ctx context.Context) error {
	if !j.posted {
		if err := j.awaitStream(ctx); err != nil {
			return err
		}
	}
	if !j.poll() {
		j.timer.Reset(j.timeLeft(0))
		defer j.timer.Stop()
	}
	for !j.poll() {
		j.queue.Arm(j.wake)
		select {
		case <-j.woken:
		case <-j.timer.C:
			left := j.timeLeft(j.silence())
			if left <= 0 && j.patience.Extend != nil {
				more := j.patience.Extend(ctx, j.silence())
				left = max(j.timeLeft(j.silence()), min(more, j.timeout-time.Since(j.started)))
			}
			if left <= 0 {
				return j.cancel(j.timeoutError(), confirmTime)
			}
			j.timer.Reset(left)
		case <-ctx.Done():
			return j.cancel(contextError(ctx), confirmTime)
		case why := <-j.stop:
			return j.cancel(why, 0)
		}
	}
	return j.explain(j.outcome[0].Err)
}

// silence returns for how long the batch has waited without a byte from its peer.
func (j *job) silence() time.Duration {
	op := Read
	if len(j.requests) > 0 {
		op = j.requests[0].Op
	}
	d, _ := j.peer.silence(op)
	return min(d, time.Since(j.started))
}

// timeLeft returns when the batch times out, if the peer has been silent for so long and stays so.
func (j *job) timeLeft(silence time.Duration) time.Duration {
	left := j.timeout - time.Since(j.started)
	if j.patience.Limit > 0 {
		return min(left, j.patience.Limit-silence)
	}
	return left
}

func (j *job) timeoutError() error {
	paths := j.peer.describeFailedPaths()
	if time.Since(j.started) < j.timeout {
		return fmt.Errorf("%w after %v without a byte%s", ErrTimeout, j.silence().Round(100*time.Millisecond), paths)
	}
	return fmt.Errorf("%w after %v%s", ErrTimeout, j.timeout.Truncate(min(j.timeout, time.Millisecond)), paths)
}

// cancel drains the queue and returns why, or returns the batch's outcome if it has just completed. patience limits the wait for the peer
// to confirm that unfinished writes have stopped.
func (j *job) cancel(why error, patience time.Duration) error {
	if j.poll() {
		return j.explain(j.outcome[0].Err)
	}
	ctx, cancel := context.WithTimeout(j.peer.ctx, patience)
	defer cancel()
	return withLanding(why, j.queue.Drain(ctx))
}

// explain converts the error of a completion into the error of the batch. If the transport reports only ErrClosed, explain looks up the
// real cause, such as the peer's death.
func (j *job) explain(err error) error {
	p := j.peer
	if err == nil {
		return nil
	}
	if !errors.Is(err, device.ErrClosed) {
		return classify(context.Background(), err)
	}
	if ended := p.link.Err(); ended != nil {
		p.end(classify(context.Background(), ended))
	}
	return withLanding(cmp.Or(context.Cause(p.ctx), ErrClosed), err)
}

// withLanding extends why to say whether a remote write may still land, according to the transport's error.
func withLanding(why, transport error) error {
	if errors.Is(transport, ErrMayLand) {
		return fmt.Errorf("%w; %w", why, ErrMayLand)
	}
	return fmt.Errorf("%w; no remote write is pending", why)
}

func (j *job) notify(ctx context.Context) error {
	ctx, cancel := context.WithDeadline(ctx, j.started.Add(j.timeout))
	defer cancel()
	if _, err := j.peer.call(ctx, methodNotify, j.notification); err != nil {
		return fmt.Errorf("the data has arrived, but the notification may not have: %w", err)
	}
	return nil
}

// describeFailedPaths describes the paths that have failed, for the error message of a timeout.
func (p *Peer) describeFailedPaths() string {
	var failed []string
	for _, path := range p.stats().Paths {
		if path.Err != nil {
			failed = append(failed, fmt.Sprintf("%s: %v", path.Name, path.Err))
		}
	}
	if len(failed) == 0 {
		return " (the peer is stopped or overloaded, or the network is slow)"
	}
	return " (" + strings.Join(failed, "; ") + ")"
}
