package master

import (
	"time"

	"github.com/serry-project/serry/store/internal/catalog"
)

const (
	// After working for scanSlice, a scan pauses for twice as long as it has worked, up to maxScanPause.
	scanSlice    = 500 * time.Microsecond
	maxScanPause = 50 * time.Millisecond
	// activeTime is how long clients count as active after a lookup or a put.
	activeTime = time.Second
)

// pacer throttles a scan of all keys. While clients are active, the scan gets a third of the time, so that most of their calls wait neither
// for the lock nor, on a busy host, for a core.
type pacer struct {
	leader *leader
	since  time.Time // the end of the last pause
	active bool      // whether clients were active at the last turn
}

// turn pauses if a pause is due, and then calls fn with the catalog locked.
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
