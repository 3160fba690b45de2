package lanes

import "time"

// vainLimit is how long a program may go on replaying steps on a lane that is out.
const vainLimit = 10 * time.Second

// watchdog notices a program that goes on dispatching although its buffer has stopped. Such a program reads no mask, and
// would take the zeros for results. A program that pauses before it resets the buffer is left alone.
type watchdog struct {
	dispatches uint64    // the sum of the lanes' Mailbox.Vain
	since      time.Time // when that first rose after the last reset
	expired    bool
}

// observe reports true once, for the first dispatch that comes more than vainLimit after the first.
func (w *watchdog) observe(dispatches uint64, now time.Time) bool {
	if dispatches == w.dispatches || w.expired {
		return false
	}
	w.dispatches = dispatches
	if w.since.IsZero() {
		w.since = now
	}
	w.expired = now.Sub(w.since) > vainLimit
	return w.expired
}
