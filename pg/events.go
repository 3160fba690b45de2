package pg

import (
	"math"
	"sync"
	"time"
)

// Event is a change of the view, or the end of this process's membership.
type Event struct {
	Epoch  uint64
	Active Set
	Lost   []int // slots
	Joined []int
	Why    string
	Over   bool // this process is out: left, closed, or without the others. No more events come
	At     time.Time
}

const keptEvents = 256

// events keeps the last of them for who reads them late.
type events struct {
	mu sync.Mutex
	ch chan Event
}

func (e *events) put(ev Event) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for {
		select {
		case e.ch <- ev:
			return
		default:
			select {
			case <-e.ch:
			default:
			}
		}
	}
}

// Events delivers every new view, oldest first, and at last the end (Over); the channel stays open. Who does not read loses the
// oldest beyond 256.
func (w *World) Events() <-chan Event {
	w.seenEpoch.raise(math.MaxUint64) // from now on the program may read any view from the channel
	return w.events.ch
}
