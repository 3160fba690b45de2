package launch

import (
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"syscall"
	"time"
)

// Kind is the type of an Event.
type Kind string

// The kinds of events. Each comment lists the fields that are set besides Time, Kind and Rank.
const (
	Started Kind = "started" // Pid, Restarts
	Exited  Kind = "exited"  // Pid, Restarts, Code, Signal; Reason if the failure is not the rank's fault
	// Restarting has Restarts, Used, the Delay until the restart, and the Code and Signal of the failure. Reason is set if the restart is
	// free. Rank is -1 if all ranks restart.
	Restarting Kind = "restarting"
	// GaveUp reports a failure with no restart left. It has Restarts, Code and Signal. Reason is set if a restart would not help.
	GaveUp   Kind = "gave_up"
	Stopping Kind = "stopping" // Signal, Reason; all ranks are told to stop, so Rank is -1
	Finished Kind = "finished" // Code is the launcher's exit code; Rank is -1
)

// Event reports something that happened to one rank, or to all ranks.
type Event struct {
	Time     time.Time
	Kind     Kind
	Rank     int // -1 for all
	Pid      int
	Restarts int // how often the rank has been restarted so far
	Used     int // how many of Config.MaxRestarts are used, including this restart
	Code     int // the exit code, or 128 + the signal's number
	Signal   syscall.Signal
	Delay    time.Duration
	Reason   string
}

// MarshalJSON writes the time in RFC 3339 and the delay in seconds, and omits the fields that the event's kind does not have.
func (e Event) MarshalJSON() ([]byte, error) {
	out := struct {
		Time     string   `json:"time"`
		Event    Kind     `json:"event"`
		Rank     *int     `json:"rank,omitempty"`
		Pid      int      `json:"pid,omitempty"`
		Restarts *int     `json:"restarts,omitempty"`
		Code     *int     `json:"code,omitempty"`
		Signal   string   `json:"signal,omitempty"`
		Delay    *float64 `json:"delay_s,omitempty"`
		Reason   string   `json:"reason,omitempty"`
	}{Time: e.Time.UTC().Format(time.RFC3339Nano), Event: e.Kind, Pid: e.Pid, Reason: e.Reason}
	if e.Rank >= 0 {
		out.Rank, out.Restarts = &e.Rank, &e.Restarts
	}
	switch e.Kind {
	case Restarting:
		s := e.Delay.Seconds()
		out.Delay, out.Code, out.Restarts = &s, &e.Code, &e.Restarts
	case Exited, GaveUp, Finished:
		out.Code = &e.Code
	}
	if e.Signal != 0 {
		out.Signal = SignalName(e.Signal)
	}
	return json.Marshal(out)
}

// JSONLines returns a Config.OnEvent that writes each event to w as a line of JSON. It logs only the first error.
func JSONLines(w io.Writer, log *slog.Logger) func(Event) {
	var once sync.Once
	return func(e Event) {
		b, err := json.Marshal(e)
		if err == nil {
			_, err = w.Write(append(b, '\n'))
		}
		if err != nil {
			once.Do(func() { log.Warn("cannot write events; later events are dropped", "err", err) })
		}
	}
}

// events is a queue that delivers events to a callback, one at a time and in order, without blocking the goroutines that emit them.
type events struct {
	call func(Event)

	mu     sync.Mutex
	wake   *sync.Cond
	queue  []Event
	busy   bool
	closed bool
	done   chan struct{}
}

func newEvents(call func(Event)) *events {
	e := &events{call: call, done: make(chan struct{})}
	e.wake = sync.NewCond(&e.mu)
	if call == nil {
		e.call = func(Event) {}
	}
	go e.run()
	return e
}

func (e *events) run() {
	defer close(e.done)
	e.mu.Lock()
	defer e.mu.Unlock()
	for {
		for len(e.queue) == 0 {
			if e.closed {
				return
			}
			e.wake.Wait()
		}
		next := e.queue[0]
		e.queue, e.busy = e.queue[1:], true
		e.mu.Unlock()
		e.call(next)
		e.mu.Lock()
		e.busy = false
		e.wake.Broadcast()
	}
}

func (e *events) emit(ev Event) {
	ev.Time = time.Now()
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.closed {
		e.queue = append(e.queue, ev)
		e.wake.Broadcast()
	}
}

// flush waits until all emitted events have been delivered.
func (e *events) flush() {
	e.mu.Lock()
	defer e.mu.Unlock()
	for len(e.queue) > 0 || e.busy {
		e.wake.Wait()
	}
}

func (e *events) close() {
	e.mu.Lock()
	e.closed = true
	e.wake.Broadcast()
	e.mu.Unlock()
	<-e.done
}

// SignalName returns a signal's name, such as "SIGKILL" for 9.
func SignalName(s syscall.Signal) string {
	if name := sysSignalName(s); name != "" {
		return name
	}
	return fmt.Sprintf("signal %d", int(s))
}
