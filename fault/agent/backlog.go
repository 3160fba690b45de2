package agent

import (
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// backlogged is a Peer that can report its send queue, as *mesh.Peer does.
type backlogged interface {
	Backlog() (bytes int, acked uint64)
}

var _ backlogged = (*mesh.Peer)(nil)

// sampleEvery is the shortest interval between two looks at the send queues.
const sampleEvery = 50 * time.Millisecond

// drainWatch finds members that are slow to answer only because our question is queued behind data that they are still reading.
type drainWatch struct {
	at    time.Duration
	acked map[fault.ID]uint64 // each member's last acknowledged frame at the previous sample; nil while the machine waits for no answer
}

// watchBacklogs tells the machine which members deserve more time to answer (fault.Carrying). Those are members that are still working
// through a long send queue, and members that are alive behind a delayed link.
func (a *Agent) watchBacklogs(now time.Duration) {
	d := &a.drains
	if a.machine == nil || !a.machine.AwaitsAnswers() {
		d.acked = nil
		return
	}
	if d.acked == nil {
		d.acked, d.at = map[fault.ID]uint64{}, now // only start the clock, since most answers arrive before the first sample is due
	}
	if now-d.at < sampleEvery {
		return
	}
	d.at = now
	for _, m := range a.machine.View().Members {
		if p, ok := a.peers[m.Nonce].(monitored); ok && p.Health().Delayed {
			a.step(fault.Carrying{ID: m.ID})
		}
		p, ok := a.peers[m.Nonce].(backlogged)
		if !ok {
			continue
		}
		bytes, acked := p.Backlog()
		before, sampled := d.acked[m.ID]
		d.acked[m.ID] = acked
		if sampled && acked > before && bytes >= bulk {
			a.step(fault.Carrying{ID: m.ID})
		}
	}
}
