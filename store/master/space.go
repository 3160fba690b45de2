package master

import (
	"cmp"
	"fmt"
	"time"

	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/protocol"
)

// A waiting put evicts more aggressively after forceAfter or a third of its time limit, and again after desperateAfter or two thirds.
const (
	forceAfter     = time.Second
	desperateAfter = 5 * time.Second
	stuckPause     = 10 * time.Millisecond
)

// awaitSpace retries the connection's Begin until it has its results, or is Contended. Waiting puts take turns, and
// while space is being freed for one, no other put begins. So small puts cannot starve a large one.
func (x *connection) awaitSpace(limit time.Duration) (wait catalog.Wait, round uint64, err error) {
	l, p, start := x.leader, &x.put, time.Now()
	deadline, wait := start.Add(limit), catalog.Stuck
	attempt := func(c *catalog.Catalog) {
		if waited := time.Since(start); waited > min(desperateAfter, limit/3*2) {
			p.Urgency = catalog.Desperate
		} else if waited > min(forceAfter, limit/3) {
			p.Urgency = catalog.Force
		}
		if cl := c.Clients.Resume(&x.header); cl != nil {
			wait, round = c.Begin(cl, p, &x.out)
		} else {
			wait, err = catalog.NoWait, protocol.ErrExpired
		}
	}
	timer := time.NewTimer(limit)
	defer timer.Stop()
	for time.Now().Before(deadline) && l.ctx.Err() == nil {
		select {
		case l.spaceWaitLock <- struct{}{}:
		case <-timer.C:
			continue
		case <-l.ctx.Done():
			continue
		}
		_, stopped := l.until(l.ctx, deadline, func(c *catalog.Catalog) bool {
			attempt(c)
			l.freeingForPut = wait == catalog.Evicting
			return !l.freeingForPut
		})
		if wait == catalog.Evicting {
			_ = l.with(func(*catalog.Catalog) { l.freeingForPut = false })
		}
		<-l.spaceWaitLock
		if stopped != nil || wait == catalog.NoWait || wait == catalog.Contended {
			return wait, round, cmp.Or(stopped, err)
		}
		time.Sleep(min(stuckPause, time.Until(deadline)))
	}
	p.Last = true
	stopped := l.with(attempt)
	if wait == catalog.Mounting { // clients retry after ErrUnavailable, until their own deadline
		err = fmt.Errorf("%w: it is recovering, and the memory that could take the object is still mounting", protocol.ErrUnavailable)
	}
	return catalog.NoWait, round, cmp.Or(stopped, err)
}
