package page

import (
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/cluster"
)

const (
	window    = 120 // seconds of tokens that the page shows
	maxEvents = 100
)

// shown holds the kinds of events that the page lists.
var shown = []string{"worker_exited", "worker_ready", "repaired", "paused", "restart", "error"}

// History keeps the recent token rates and failures, so that a page which is opened later shows them too. The zero value is empty.
type History struct {
	mu      sync.Mutex
	seconds [window + 1]second // a ring buffer, indexed by Unix time modulo its length
	events  []cluster.Event
}

// second counts the tokens that were generated in one second of Unix time.
type second struct {
	unix   int64
	tokens int
}

// Record adds an event of the cluster to the history. It does not block.
func (h *History) Record(e cluster.Event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if s := h.second(e.Time.Unix()); e.Kind == "step" {
		s.tokens += len(e.Tokens)
	} else if slices.Contains(shown, e.Kind) {
		h.events = append(h.events[max(0, len(h.events)+1-maxEvents):], e)
	}
}

// second returns the counter for a Unix time, after resetting it if it still holds an older second. The caller must hold h.mu.
func (h *History) second(unix int64) *second {
	s := &h.seconds[uint64(unix)%uint64(len(h.seconds))]
	if s.unix != unix {
		*s = second{unix: unix}
	}
	return s
}

// recent is the part of the /status response that comes from the History.
type recent struct {
	Until  int64           `json:"until"`  // Unix time at the end of Tokens
	Tokens []int           `json:"tokens"` // generated in each whole second, oldest first
	Events []cluster.Event `json:"events"`
}

func (h *History) recent(now time.Time) recent {
	h.mu.Lock()
	defer h.mu.Unlock()
	r := recent{Until: now.Unix(), Events: append([]cluster.Event{}, h.events...)}
	for unix := r.Until - window; unix < r.Until; unix++ {
		r.Tokens = append(r.Tokens, h.second(unix).tokens)
	}
	return r
}
