package pg

import (
	"math"
	"sync"
	"time"

	"github.com/serry-project/serry/fault"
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

// eventOf describes a view change to the program.
func eventOf(in *fault.Install) Event {
	e := Event{Epoch: in.View.Epoch, Why: in.Why, At: time.Now()}
	for _, m := range in.View.Members {
		e.Active.Add(m.Slot)
	}
	for _, m := range in.Lost {
		e.Lost = append(e.Lost, m.Slot)
	}
	for _, m := range in.Joined {
		e.Joined = append(e.Joined, m.Slot)
	}
	return e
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
	w.reports.seen.raise(math.MaxUint64) // from now on the program may read any view from the channel
	return w.proc.obs.events.ch
}
