package mesh

import "time"

// stallPeriods is the number of periods without data after which a link counts as stalled. The periods last one, two, three and four
// heartbeat limits. The connection is replaced after each of them.
const stallPeriods = 4

// liveness judges a peer on another host by what arrives from it. It has no clock and does no I/O. The loop owns it.
//
// Any byte shows that the peer is alive, so a slow or lossy link is not mistaken for a dead host. Only a complete frame shows that the link
// works, because a path that drops large packets may deliver the start of the same frame on each new connection.
type liveness struct {
	limit time.Duration // Config.HeartbeatLimit

	heard   time.Duration // when the last byte arrived, on the link or on a lifeline
	data    time.Duration // when the last byte arrived on the link, or when the last period without data ended
	periods int           // the periods without data since the last complete frame
	resumed time.Duration // when the last pause of at least half the limit ended; 0: there was none
	pinged  time.Duration // when the last byte arrived on a lifeline; 0: never
	accused time.Duration // when the peer last reported that our data does not reach it; 0: never
}

// Health describes the link to a peer on another host.
type Health struct {
	Faint   bool // the peer was not heard for half of HeartbeatLimit, now or within the last HeartbeatLimit
	Delayed bool // the peer is alive, but frames are held up in one direction or both
	Stalled bool // frames have been held up for ten times HeartbeatLimit
}

func (v *liveness) onByte(now time.Duration) {
	if now-v.heard >= v.limit/2 {
		v.resumed = now
	}
	// the peer was completely silent, which says nothing about the link, so do not count that time towards a stall
	if now-v.heard > v.limit && v.periods < stallPeriods {
		v.data, v.periods = now, 0
	}
	v.heard = now
}

func (v *liveness) onData(now time.Duration) {
	v.onByte(now)
	v.data = now
}

func (v *liveness) onFrame(now time.Duration) {
	v.onData(now)
	v.periods = 0
}

func (v *liveness) onLifeline(now time.Duration, accused bool) {
	v.onByte(now)
	v.pinged = now
	if accused {
		v.accused = now
	}
}

// excuse moves the recorded times forward by a time in which the loop itself did not run.
func (v *liveness) excuse(d, now time.Duration) {
	v.heard, v.data = min(v.heard+d, now), min(v.data+d, now)
}

// endPeriod reports whether a period without data has ended, and if so begins the next.
func (v *liveness) endPeriod(now time.Duration) bool {
	if now-v.data <= time.Duration(min(v.periods+1, stallPeriods))*v.limit {
		return false
	}
	v.data = now
	if !v.mute(now) {
		v.periods++
	}
	return true
}

// mute reports whether nothing at all has arrived from the peer for HeartbeatLimit.
func (v *liveness) mute(now time.Duration) bool { return now-v.heard > v.limit }

// starved reports whether the link has stalled in the direction from the peer to this process.
func (v *liveness) starved() bool { return v.periods >= stallPeriods }

func (v *liveness) stalled(now time.Duration) bool {
	return v.starved() || v.accused != 0 && now-v.accused <= v.limit
}

func (v *liveness) health(now time.Duration) Health {
	return Health{
		Faint:   now-v.heard >= v.limit/2 || v.resumed != 0 && now-v.resumed < v.limit,
		Delayed: v.pinged != 0 && now-v.pinged < v.limit/2 && !v.stalled(now),
		Stalled: v.stalled(now),
	}
}

// Health describes the link, if the peer is on another host. It may be called only from a method of the Handler.
func (p *Peer) Health() Health {
	if p.mem != nil || p.ended.Load() {
		return Health{}
	}
	return p.health(p.m.loop.heartbeat.now)
}
