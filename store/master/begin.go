package master

import (
	"time"

	"github.com/serry-project/serry/store/internal/catalog"
)

// rivalShare divides a put's remaining time. It waits for other puts for at most that share, and so keeps most
// of its time for writing.
const rivalShare = 4

// begin answers protocol.Begin. A put may wait for space and for other puts of its keys, in any order. Each
// kind of wait has one limit, which counts from its first start.
func (x *connection) begin() error {
	p := &x.put
	p.Hold, p.Urgency, p.Last, p.IgnoreRivals = x.in.U64(), catalog.Demand, false, false
	spaceWait := time.Duration(x.in.U64())
	p.Options.Decode(&x.in)
	x.decodeKeys(true)
	if spaceWait <= 0 {
		spaceWait = x.header.Timeout
	}
	var spaceDeadline, rivalDeadline time.Time
	wait, round, err := x.tryBegin()
	for err == nil && wait != catalog.NoWait {
		if wait == catalog.Contended {
			x.startWait(wait, &rivalDeadline, min(catalog.RivalTime, spaceWait, time.Until(x.deadline)/rivalShare))
			x.awaitRival(rivalDeadline)
			wait, round, err = x.tryBegin()
		} else {
			x.startWait(wait, &spaceDeadline, min(spaceWait, time.Until(x.deadline)))
			wait, round, err = x.awaitSpace(time.Until(spaceDeadline))
		}
	}
	if err != nil {
		return err
	}
	return x.await(round, false)
}

// tryBegin makes one attempt, unless space is being freed for another put.
func (x *connection) tryBegin() (wait catalog.Wait, round uint64, err error) {
	wait = catalog.Evicting
	err = x.withPut(func(c *catalog.Catalog, cl *catalog.Client) {
		x.hashKeys(c, cl)
		if !x.leader.freeingForPut {
			wait, round = c.Begin(cl, &x.put, &x.out)
		}
	})
	return wait, round, err
}

// startWait sets the deadline of one kind of wait and counts it, unless the put has waited for that before.
func (x *connection) startWait(reason catalog.Wait, deadline *time.Time, limit time.Duration) {
	if deadline.IsZero() {
		*deadline = time.Now().Add(limit)
		_ = x.leader.with(func(c *catalog.Catalog) { c.CountWait(reason) })
	}
}

// awaitRival waits until the other put of the first key has ended. After the deadline, the put waits for no other.
func (x *connection) awaitRival(deadline time.Time) {
	l := x.leader
	l.contendedPuts.Add(1)
	defer l.contendedPuts.Add(-1)
	ended, _ := l.until(l.ctx, deadline, func(c *catalog.Catalog) bool {
		cl := c.Clients.Resume(&x.header)
		return cl == nil || l.stopping || !c.AwaitsRival(cl, &x.put)
	})
	x.put.IgnoreRivals = !ended || time.Now().After(deadline)
}
