package pg

import (
	"slices"
	"sync"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// answer is a member's message to a joiner.
type answer struct {
	from mesh.Nonce
	msg  fault.Msg
}

// answers passes the members' messages from the event loop to the goroutine in Join. mu guards all fields.
type answers struct {
	mu        sync.Mutex
	q         []answer
	ch        chan struct{}
	knownTo   mesh.Nonce // a member whose view includes this process; zero: none is known
	suspected []fault.ID // the members that are about to be evicted
}

func (a *answers) put(x answer) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch x.msg.(type) {
	case fault.Welcome, fault.Refused, fault.Stale:
	default:
		a.knownTo = x.from
		a.suspected = append(a.suspected, fault.Accused(x.msg)...)
		return
	}
	if len(a.q) >= 64 {
		return // dropping the answer is safe, because the joiner repeats its request
	}
	a.q = append(a.q, x)
	if a.ch != nil {
		close(a.ch)
		a.ch = nil
	}
}

// take returns the next answer, or else a channel that is closed when there is one.
func (a *answers) take() (x answer, ok bool, wait <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.q) > 0 {
		x, a.q = a.q[0], a.q[1:]
		return x, true, nil
	}
	if a.ch == nil {
		a.ch = make(chan struct{})
	}
	return x, false, a.ch
}

// knownMember returns a member whose view includes this process, or the zero Nonce.
func (a *answers) knownMember() mesh.Nonce {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.knownTo
}

// isSuspected reports whether the members are about to evict id.
func (a *answers) isSuspected(id fault.ID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Contains(a.suspected, id)
}
