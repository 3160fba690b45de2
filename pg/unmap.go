package pg

import (
	"slices"
	"time"
	"weak"

	"github.com/serry-project/serry/mesh"
)

// The first collection comes firstCollection after a loss. The pauses between further ones double, up to slowestCollection.
const (
	firstCollection   = time.Second
	slowestCollection = 2 * time.Minute
)

// unmapTimer decides when to run the garbage collector, which unmaps the shared memory of lost ranks. That memory may be gigabytes,
// and a program that allocates nothing would not run the collector for minutes. One collection is not always enough, because a slow
// survivor may still need the lost rank's last contribution. It belongs to the loop.
type unmapTimer struct {
	lost  []weak.Pointer[mesh.Peer] // whose memory may still be mapped
	at    time.Duration             // of the next collection; 0: none is planned
	pause time.Duration             // before it
}

// add plans a collection for a lost rank. It does not postpone an earlier one, which a series of losses would do for ever.
func (t *unmapTimer) add(p *mesh.Peer, now time.Duration) {
	t.lost, t.pause = append(t.lost, weak.Make(p)), firstCollection
	if t.at == 0 || t.at > now+t.pause {
		t.at = now + t.pause
	}
}

func (t *unmapTimer) next() time.Duration { return t.at }

// due reports whether the caller should run the collector now, and plans the next collection.
func (t *unmapTimer) due(now time.Duration) bool {
	if t.at == 0 || now < t.at {
		return false
	}
	t.lost = slices.DeleteFunc(t.lost, func(p weak.Pointer[mesh.Peer]) bool { return p.Value() == nil })
	if len(t.lost) == 0 {
		t.at = 0
		return false
	}
	t.pause = min(2*t.pause, slowestCollection)
	t.at = now + t.pause
	return true
}
