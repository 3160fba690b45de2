// Package executor runs the copies and kernels of collectives, messages and expert parallelism on a GPU, and provides the memory
// that peers read.
//
// # Steps of package ep
//
// In expert parallelism on one host, the kernels that unpack and sum read the peers' pools directly. A step then
// takes four launches and no copy between GPUs, whatever the number of tokens. A rank that cannot map all of its
// peers copies their rows instead, with one read from each, and they launch one more kernel to pack them. Each rank
// begins with another peer, so that they do not share one GPU's links.
//
// Between hosts, relays receive a token once for each host. The kernel that unpacks reads their pools directly; a
// rank that cannot map them copies all that they hold. A relay copies its host's results before it adds them.
//
// # Waits of the host
//
// On the simulated driver, the host waits for the GPU 4 times in a low-latency step, eager or replayed, 8 times in
// DeepEP's normal step, and 3 times in a small all_reduce. test_gpu_graphs.py, test_gpu_ep.py and pg/gpucalls_test.go
// assert these counts.
//
// In Python's low-latency calls without a hook, work that reads no peer stays queued on the caller's stream. So a rank
// without peers waits only twice, and the copy of the sums to out takes no wait.
//
// A small step makes no copy call for its routing: the index lists travel in the kernels' parameters, and the kernels
// copy the ids, the weights and the counts. A launch whose lists do not fit there uploads them with one copy, and is
// always waited for.
//
// # Memory from the pool
//
//   - A collective takes scratch space of about twice the buffer, for at most 512 MiB of the buffer at a time (256
//     MiB with 8 ranks). The input is also copied whole if it is premultiplied, or if it is overwritten in an
//     all_to_all or in a reduction of a Continue group.
//   - A message takes its size, until it is received.
//   - A step of ep takes what peers read: the tokens, and then the results.
//   - In Go and C, a step also takes room for copies of the peers' tokens and results, and the sums. It takes the
//     received rows and YTensor too, with their padding, unless the caller gives the memory or an allocator.
//   - In Python, received rows and sums come from torch's allocator. So does the room for copies if the pool has none
//     to spare, except between hosts and in a low-latency dispatch.
package executor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/compute/vec"
)

// Executor queues work on the stream that serry's groups share. That stream never waits for a peer or for a caller's stream, so its
// work always ends.
//
// The methods that queue work only collect it, and the next Submit, Reached or Finish gives all of it to the driver in one call. They
// return no error. The first failure is kept, later work is skipped, and Reached, Finish and Err report it.
// An Executor is for one goroutine at a time.
type Executor struct {
	*Pool
	stream  gpu.Stream
	batch   *gpu.Batch
	event   *gpu.Event
	kernels *kernels.Launcher

	queued, recorded, completed Ticket
	recordedAt                  time.Time
	freedBefore                 uint64     // the value of Pool.freed at the last Follow
	usable                      gpu.Stream // the caller's stream on which work has finished last
	uploaded                    bool       // work that has not finished reads the lists of kernels
	err                         error
	hung                        bool // a wait has timed out, so queued work may still run at any time
}

// Ticket identifies all the work that an Executor had queued at some moment. Later tickets are greater.
type Ticket uint64

// New returns an Executor for d that takes its memory from pools.
func New(pools *Pools, d *gpu.Device) (_ *Executor, err error) {
	x := &Executor{Pool: pools.acquire(d)}
	if x.stream, err = d.SharedStream(gpu.ForGroups); err == nil {
		x.batch = x.stream.NewBatch()
		x.event, err = d.NewEvent()
	}
	if err == nil {
		x.kernels, err = kernels.New(x.batch, x.blocks)
	}
	if err != nil {
		x.Close()
		return nil, err
	}
	return x, nil
}

// Close frees the Executor's resources and releases its reference to the pool. The caller must have called Finish after the last work. If
// the stream hangs, Close frees nothing: the queued work may still use the pinned memory, and unmapping the pool under it would break the
// context, which the program uses too.
func (x *Executor) Close() {
	if x.hung {
		return
	}
	if x.kernels != nil {
		x.kernels.Close()
	}
	x.event.Close()
	x.collect() // marks the streams of FreeBehind while they still exist
	x.Pool.Release()
}

// Err returns the first failure, or the context's sticky error.
func (x *Executor) Err() error {
	if x.err == nil {
		x.err = x.Device.Err()
	}
	return x.err
}

// Hung reports whether the Executor has given up waiting for queued work, which may therefore still run.
func (x *Executor) Hung() bool { return x.hung }

func (x *Executor) note(err error) {
	x.queued++
	x.err = err
}

// Copy queues a copy of len(src) bytes.
func (x *Executor) Copy(dst, src []byte) {
	if x.err == nil && len(src) > 0 && gpu.Address(dst) != gpu.Address(src) {
		x.batch.Copy(dst, src)
		x.queued++
	}
}

// Zero queues a command that fills b with zeros.
func (x *Executor) Zero(b []byte) {
	if x.err == nil && len(b) > 0 {
		x.batch.Zero(b)
		x.queued++
	}
}

// Reduce queues kernels.Launcher.Reduce.
func (x *Executor) Reduce(dst []byte, srcs [][]byte, r kernels.Reduction) {
	if x.err == nil {
		x.note(x.kernels.Reduce(dst, srcs, r))
	}
}

// Scale queues kernels.Launcher.Scale on b, in place.
func (x *Executor) Scale(b []byte, dt dtype.DType, factor float64) {
	if x.err == nil {
		x.note(x.kernels.Scale(b, b, dt, factor))
	}
}

// Reserve calls kernels.Launcher.Reserve. Its error does not make the Executor fail.
func (x *Executor) Reserve(n int) error { return x.kernels.Reserve(n) }

// MoveRows queues kernels.Launcher.MoveRows. Finish or Detach must follow.
func (x *Executor) MoveRows(columns []kernels.Column, moves *kernels.Moves, copies kernels.Copies, numbers kernels.Numbers) {
	if x.err == nil {
		x.note(x.kernels.MoveRows(columns, moves, copies, numbers))
		x.uploaded = x.kernels.Uploaded()
	}
}

// CopyRows queues kernels.Launcher.CopyRows.
func (x *Executor) CopyRows(columns []kernels.Column, rows int, cast kernels.Cast, copies kernels.Copies) {
	if x.err == nil {
		x.note(x.kernels.CopyRows(columns, rows, cast, copies))
	}
}

// WeightedSum queues kernels.Launcher.WeightedSum. Finish or Detach must follow.
func (x *Executor) WeightedSum(dst []byte, terms []vec.Term, ends []int32, dt dtype.DType, w kernels.Weights) {
	if x.err == nil {
		x.note(x.kernels.WeightedSum(dst, terms, ends, dt, w))
		x.uploaded = x.kernels.Uploaded()
	}
}

// Ticket returns a ticket for all work queued so far.
func (x *Executor) Ticket() Ticket { return x.queued }

// Follow directs all work until the next Finish to a caller's stream, behind the work that is already queued there. One wait then covers
// both. Finish or Detach must have ended all earlier work of the Executor.
func (x *Executor) Follow(stream uintptr) {
	if x.err != nil {
		return
	}
	s := x.Device.Stream(stream)
	x.batch.Use(s)
	if s == x.usable {
		x.batch.RefuseCapture()
	} else {
		x.batch.Mark(x.event)
	}
	x.freedBefore = x.freed.Load()
	x.queued++
}

// record records the event after all work queued so far, unless the event's previous recording has not been seen to complete.
func (x *Executor) record() {
	if x.recorded == x.completed {
		x.recorded, x.recordedAt = x.queued, time.Now()
		x.batch.Record(x.event)
	}
}

// Submit starts the work queued so far, and does not wait for it.
func (x *Executor) Submit() {
	if x.err == nil && x.recorded < x.queued {
		x.record()
		x.err = x.batch.Submit()
	}
}

// briefly is how long Reached waits. A small copy or kernel ends sooner than its caller could sleep and wake.
const briefly = 100 * time.Microsecond

// Reached reports whether the work of a ticket has run, and waits only briefly for that. If the stream makes no progress for longer than
// limit, the Executor fails.
func (x *Executor) Reached(t Ticket, limit time.Duration) bool { return x.await(t, briefly, limit) }

func (x *Executor) await(t Ticket, slice, limit time.Duration) bool {
	for x.completed < t && x.err == nil {
		x.record()
		waited := time.Since(x.recordedAt) // read before the query, in case the process is suspended in between
		var done bool
		done, x.err = x.batch.Await(x.event, x.recordedAt, slice)
		if !done {
			if x.err == nil && waited > limit {
				what := "a copy or a kernel"
				if x.batch.Stream() != x.stream {
					what = "the work that was queued before the call"
				}
				x.err = fmt.Errorf("%v has not finished %s within %v: %w", x.Device, what, limit, context.DeadlineExceeded)
				x.hung = true
			}
			break
		}
		x.completed = x.recorded
	}
	return x.completed >= t && x.err == nil
}

// Finish waits for all queued work, for at most limit, and returns Err. If the stream given to Follow is unusable, Finish returns a
// *gpu.StreamError. None of the work was queued in that case, and the Executor has not failed.
func (x *Executor) Finish(limit time.Duration) error {
	defer x.batch.Use(x.stream)
	for !x.await(x.queued, gpu.PollSlice, limit) && x.Err() == nil {
	}
	x.uploaded = false
	if x.Err() == nil {
		if s := x.batch.Stream(); s != x.stream {
			x.usable = s
			x.freeUpTo(s.Handle(), x.freedBefore)
		}
		return nil
	}
	x.batch.Discard()
	if refusal, ok := errors.AsType[*gpu.StreamError](x.err); ok {
		x.err, x.completed = nil, x.recorded
		return refusal
	}
	if !x.hung && x.Device.Err() == nil { // what was queued before the failure still runs
		ctx, cancel := context.WithTimeout(context.Background(), limit)
		defer cancel()
		x.hung = x.batch.Stream().Synchronize(ctx) != nil && x.Device.Err() == nil
	}
	return x.err
}

// Detach is like Finish for work on the stream given to Follow, but waits only if that work needs the Executor's own memory. It reports
// whether the work may still run. The blocks that it uses must then be freed with FreeBehind.
func (x *Executor) Detach(limit time.Duration) (running bool, err error) {
	running = x.err == nil && !x.uploaded
	if running {
		x.err = x.batch.Submit()
		x.recorded, x.completed, x.freedBefore = x.queued, x.queued, 0
	}
	return running, x.Finish(limit)
}

// Limit returns how long a rank waits for its own GPU in a group with the given timeout. It is longer than the timeout, so peers that wait
// for the rank evict it first.
func Limit(timeout time.Duration) time.Duration { return 2*min(timeout, 1<<60) + 10*time.Second }
