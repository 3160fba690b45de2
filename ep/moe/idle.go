package moe

import (
	"time"

	"github.com/serry-project/serry/internal/base/epport"
)

const (
	idlePoll = 250 * time.Millisecond // how soon idle ranks admit a joiner, or start a repair
	busyPoll = 5 * time.Millisecond   // the same just after a change of the placements; a long load is polled ever less often
)

// idle waits after a round without steps. A rank that gets a request wakes the others, so they need not poll often.
// While experts are missing, requests wake nobody.
func (r *rank) idle() {
	poll, refusal := min(idlePoll, r.patience), r.outage.refusal()
	if r.outage.status.Busy {
		poll = min(poll, max(busyPoll, time.Since(r.outage.changedAt)/10))
	}
	stop := r.stopping.Done()
	if r.stopping.Err() != nil {
		stop = nil
	}
	port := r.world.Internal(epport.Key{})
	r.lanes.timer.Reset(poll)
	for ls := r.lanes; ; {
		if refusal != nil {
			ls.refuse(refusal)
		} else if r.outage.status.Missing == 0 && ls.hasRequest() {
			port.Ring()
			return
		}
		select {
		case pass, open := <-ls.entrance():
			ls.start(pass, open)
		case e := <-ls.events:
			ls.handle(e)
		case <-stop:
			port.Ring()
			return
		case <-port.Bell():
			return
		case <-ls.timer.C:
			return
		}
	}
}
