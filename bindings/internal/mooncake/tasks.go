package mooncake

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/transfer"
)

// segments numbers the peers that a C program has opened. Number 0 is the engine itself.
type segments struct {
	mu      sync.Mutex
	names   []string
	numbers map[string]int
}

// OpenSegment contacts a peer, and returns the number by which tasks name it.
func (e *Engine) OpenSegment(name string) (int, error) {
	if _, err := e.refresh(e.ctx, name, time.Now().Add(e.timeout)); err != nil {
		return 0, err
	}
	s := &e.segments
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.numbers[name] == 0 {
		s.names = append(s.names, name)
		s.numbers[name] = len(s.names)
	}
	return s.numbers[name], nil
}

// SegmentName returns the name behind a result of OpenSegment.
func (e *Engine) SegmentName(number int64) (string, error) {
	if number == 0 {
		return e.Name(), nil
	}
	s := &e.segments
	s.mu.Lock()
	defer s.mu.Unlock()
	if number < 0 || number > int64(len(s.names)) {
		return "", fmt.Errorf("%w: %d is no result of openSegment", ErrInvalid, number)
	}
	return s.names[number-1], nil
}

// Task is one request of Mooncake's C interface.
type Task struct {
	Op, Segment         int64 // Op is 0 to read, and 1 to write
	Local, Remote, Size uint64
}

// TaskState is the progress of a task.
type TaskState uint8

// The states. A task that is not Running touches no memory.
const (
	Running TaskState = iota
	Completed
	Failed
)

// Tasks is a batch of Mooncake's C interface. It grows with each submission, may name several peers, and has a status for each task.
// It is safe for concurrent use.
type Tasks struct {
	engine *Engine

	mu      sync.Mutex
	tasks   []submitted
	batches []*Pending // the transfers in which the tasks run
	bytes   uint64
}

// submitted records a task's size, and the transfer in which it runs.
type submitted struct {
	in   *Pending
	size uint64
}

// NewTasks returns an empty batch.
func (e *Engine) NewTasks() *Tasks { return &Tasks{engine: e} }

// Submit starts the n tasks at(0) to at(n-1). A notification goes to the peer of the first of them, after all tasks submitted so far have
// succeeded. If a task is invalid, none is started and all count as Failed, because callers poll them even after an error.
func (t *Tasks) Submit(n int, at func(i int) Task, notification *tcpproto.Notification) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n > transfer.MaxBatch-len(t.tasks) {
		return fmt.Errorf("%w: a batch has at most %d requests, and this one would have %d", ErrInvalid, transfer.MaxBatch, len(t.tasks)+n)
	}
	batches, of, err := t.engine.group(n, at, notification)
	if err != nil {
		refused := newPending(context.Background(), nil)
		refused.err = err
		t.engine.active.end(refused)
		t.tasks, t.batches = append(t.tasks, slices.Repeat([]submitted{{in: refused}}, n)...), append(t.batches, refused)
		return err
	}
	started := make([]*Pending, len(batches))
	for i, b := range slices.Backward(batches) { // the first starts last, since its notification must wait for the others
		var after []*Pending
		if b.Notification != nil {
			after = slices.Clip(t.batches)
		}
		started[i] = t.engine.start(b.Batch, b.period, after, true)
		t.batches = append(t.batches, started[i])
	}
	for i, number := range of {
		size := at(i).Size
		t.tasks, t.bytes = append(t.tasks, submitted{started[number], size}), t.bytes+size
	}
	return nil
}

// checkedBatch is a Batch that Engine.admit has validated, with its period.
type checkedBatch struct {
	*Batch
	period
}

// group sorts tasks into one Batch for each peer and direction. of[i] is the index of the Batch that holds task i.
func (e *Engine) group(n int, at func(int) Task, notification *tcpproto.Notification) (batches []checkedBatch, of []int32, err error) {
	if n == 0 && notification != nil {
		return nil, nil, fmt.Errorf("%w: a notification needs a request that names its peer; use genNotifyInEngine", ErrInvalid)
	}
	type route struct{ segment, op int64 }
	numbers := map[route]int32{}
	of = make([]int32, n)
	for i := range n {
		task := at(i)
		number, known := numbers[route{task.Segment, task.Op}]
		if !known {
			peer, err := e.SegmentName(task.Segment)
			if err == nil && task.Op != int64(transfer.Read) && task.Op != int64(transfer.Write) {
				err = fmt.Errorf("%w: the opcode %d is neither OPCODE_READ nor OPCODE_WRITE", ErrInvalid, task.Op)
			}
			if err != nil {
				return nil, nil, fmt.Errorf("request %d: %w", i, err)
			}
			number = int32(len(batches))
			numbers[route{task.Segment, task.Op}] = number
			batches = append(batches, checkedBatch{Batch: &Batch{Peer: peer, Op: device.Op(task.Op), Notification: notification}})
			notification = nil
		}
		b := batches[number]
		b.Local, b.Remote, b.Sizes = append(b.Local, task.Local), append(b.Remote, task.Remote), append(b.Sizes, task.Size)
		of[i] = number
	}
	for i, b := range batches {
		if batches[i].period, err = e.admit(b.Batch); err != nil {
			return nil, nil, fmt.Errorf("the requests for %s: %w", b.Peer, err)
		}
	}
	return batches, of, nil
}

func (p *Pending) state() TaskState {
	switch {
	case !p.Done():
		return Running
	case p.err != nil:
		return Failed
	}
	return Completed
}

// State returns the state of one task, and its size.
func (t *Tasks) State(i uint64) (TaskState, uint64, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i >= uint64(len(t.tasks)) {
		return Failed, 0, fmt.Errorf("%w: the batch has %d requests, so none has the number %d", ErrInvalid, len(t.tasks), i)
	}
	return t.tasks[i].in.state(), t.tasks[i].size, nil
}

// Overall returns the state of the whole batch, and the total size of its tasks. The state is Running if any task is running, otherwise
// Failed if any has failed, and otherwise Completed.
func (t *Tasks) Overall() (TaskState, uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := Completed
	for _, p := range t.batches {
		state := p.state()
		if state == Running {
			return Running, t.bytes
		}
		all = max(all, state)
	}
	return all, t.bytes
}
