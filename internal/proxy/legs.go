package proxy

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/tidwall/gjson"
)

// legs is how far an attempt's requests to its prefiller and its decoder have come. That decides whose failure still
// ends the attempt. The prefill leg, the timers and the health checks all ask from their own goroutines.
type legs struct {
	pinned  atomic.Bool   // only this decoder can finish the answer
	ended   chan struct{} // closed when a prefill that runs concurrently with the decode has ended
	weights []string      // resume.WeightsHeader of the prefiller's answer

	mu          sync.Mutex
	prefillDone bool
	prefilledAt time.Time    // when the prefiller answered
	usage       gjson.Result // the usage in the prefiller's answer
	committed   bool         // the decoder has answered, so the prefiller no longer matters
}

// awaitsPrefiller reports whether it is the prefiller's turn.
func (l *legs) awaitsPrefiller() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.prefillDone && !l.committed
}

// awaitsAnswer reports whether the decoder has yet to answer.
func (l *legs) awaitsAnswer() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.committed
}

// commit records that the client gets the decoder's answer, if allowed says so. No call of abort runs meanwhile.
func (l *legs) commit(allowed func() bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.committed = allowed()
	return l.committed
}

// abort calls cancel, unless the decoder has begun an answer that no other instance can continue.
func (l *legs) abort(cancel func(error), f *failure) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.committed || !l.pinned.Load() {
		cancel(f)
	}
}
