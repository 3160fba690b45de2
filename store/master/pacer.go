package master

import (
	"time"

	"github.com/serry-project/serry/store/internal/catalog"
)

const (
	// A scan pauses after scanSlice, for twice as long as it has worked and for maxScanPause at most.
	scanSlice    = 500 * time.Microsecond
	maxScanPause = 50 * time.Millisecond
	// activeTime is for how long after a lookup or a put the next one is expected.
	activeTime = time.Second
)

// pacer gives a scan of all keys its turns. While clients are active, the scan gets a third of the time, so that most of their calls
// wait neither for the lock nor, on a busy host, for a core.
type pacer struct {
	leader *leader
	since  time.Time // the end of the last pause
	active bool      // at the last turn
}

// turn is leader.with, after a pause if one is due.
func (p *pacer) turn(fn func()) error {
	if worked := time.Since(p.since); worked > scanSlice {
		if p.active {
			time.Sleep(min(2*worked, maxScanPause))
		}
		p.since = time.Now()
	}
	l := p.leader
	return l.with(func(*catalog.Catalog) {
		p.active = l.now < l.activeUntil
		fn()
	})
}
