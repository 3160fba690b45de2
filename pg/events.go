package pg

import (
	"math"
	"sync"
	"time"
)

// Event is a view change, or the end of this process's membership.
type Event struct {
	Epoch  uint64
	Active Set
	Lost   []int // world ranks
	Joined []int
	Why    string
	Over   bool // the membership has ended; this is the last event
	At     time.Time
}

const keptEvents = 256

// events buffers the latest events for a slow reader. put never blocks: it drops the oldest.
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

// Events returns a channel with every new view, oldest first, and finally an Event with Over set. The channel is never closed. It
// buffers 256 events, and drops the oldest beyond that.
func (w *World) Events() <-chan Event {
	w.seenEpoch.raise(math.MaxUint64) // from now on the program may read any view from the channel
	return w.events.ch
}
