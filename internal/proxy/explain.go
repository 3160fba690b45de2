package proxy

import (
	"encoding/json"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// keptDecisions is the number of recent requests that can be explained.
const keptDecisions = 4096

// explanation is the response of /decisions/ID: how one request was routed, and how it ended. It contains no part of the prompt.
type explanation struct {
	ID        string           `json:"id"`
	Time      time.Time        `json:"time"`
	Tokens    int              `json:"prompt_tokens"`
	Tokenized string           `json:"tokenized_by,omitempty"`
	Attempts  []*attemptRecord `json:"attempts"`
	Omitted   int              `json:"omitted_attempts,omitempty"` // attempts dropped from the list, after the first one
	Status    int              `json:"status,omitempty"`           // absent while the request runs
	Error     string           `json:"error,omitempty"`
	TTFT      float64          `json:"observed_ttft_s,omitempty"`
	Duration  float64          `json:"duration_s,omitempty"`
}

// attemptRecord is the routing decision and the outcome of one attempt.
type attemptRecord struct {
	policy.Decision
	Reused *int64 `json:"observed_cached_tokens,omitempty"` // set if the prefiller reports its cached tokens
	Error  string `json:"error,omitempty"`
}

// keptAttempts limits the number of attempts in an explanation. A stream that waits for a busy instance makes many attempts.
const keptAttempts = 16

func (e *explanation) add(a *attemptRecord) {
	if len(e.Attempts) == keptAttempts {
		e.Attempts = slices.Delete(e.Attempts, 1, 2)
		e.Omitted++
	}
	e.Attempts = append(e.Attempts, a)
}

func (e *explanation) end(status int, f *failure) {
	e.Status, e.Duration = status, time.Since(e.Time).Seconds()
	if f != nil {
		e.Error = f.Error()
	}
}

// decisionLog is a ring buffer of the most recent explanations. mu also guards their contents.
type decisionLog struct {
	mu    sync.Mutex
	ring  [keptDecisions]*explanation
	count int
}

// open adds an explanation, which may be changed only through edit.
func (l *decisionLog) open(id string, now time.Time) *explanation {
	e := &explanation{ID: id, Time: now, Attempts: []*attemptRecord{}}
	l.edit(func() { l.ring[l.count%keptDecisions], l.count = e, l.count+1 })
	return e
}

func (l *decisionLog) edit(change func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change()
}

// find returns the JSON of the latest request with an id, or nil.
func (l *decisionLog) find(id string) (text json.RawMessage) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := l.count - 1; i >= max(0, l.count-keptDecisions) && text == nil; i-- {
		if e := l.ring[i%keptDecisions]; e.ID == id {
			text, _ = json.Marshal(e)
		}
	}
	return text
}
