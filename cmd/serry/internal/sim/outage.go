package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/mesh"
)

// outages is the state of a world whose ranks wait for a quorum, as they do by default. Only such worlds have outages, slow and lossy
// links, and launchers that report exits. In the other worlds a rank gives up within 3/8 of the heartbeat limit.
type outages struct {
	// In a calm world no other fault cuts a link or outlasts a timeout. An outage in which no side has a quorum must then evict nobody.
	calm bool

	running bool           // an outage has begun, and not all hosts are back
	total   bool           // no host is back yet
	short   bool           // the outage ends before half of the ranks would notice that the witness is unreachable
	excused bool           // an outage has justified evictions
	slow    map[[2]int]int // by pair of hosts, the number of faults that make its link slow
	lossy   map[[2]int]int
}

// limits are the timeouts of a world, and the bound on detection and agreement that follows from them.
type limits struct{ op, quorum, detect time.Duration }

var calmWeights = []weight{{Outage, 14}, {SlowLink, 5}, {LossyLink, 5}, {RestartHosts, 5}, {CrashOverlap, 5}, {Crash, 2}, {CoordPrepare, 1},
	{CoordAccept, 1}, {CoordCommit, 1}, {CoordGrowth, 1}, {PauseShort, 1}, {Reset, 2}, {Join, 1}, {Leave, 1}}

var roughWeights = append([]weight{{Outage, 60}, {SlowLink, 15}, {LossyLink, 15}, {RestartHosts, 15}, {CrashOverlap, 15}}, weights[:]...)

// drawOutages decides whether the ranks of this world wait for a quorum. It has its own random generator, so that it changes no other draw.
func (w *World) drawOutages() {
	w.limits = limits{op: opTimeout, quorum: heartbeatLimit * 3 / 8, detect: detect}
	rnd := rand.New(rand.NewPCG(w.Seed, 0x0a7a9e))
	if len(w.hosts) == 1 || rnd.IntN(4) != 0 {
		return
	}
	w.outages = &outages{calm: rnd.IntN(3) != 0, slow: map[[2]int]int{}, lossy: map[[2]int]int{}}
	const grace = heartbeatLimit + 2*time.Second
	w.limits = limits{op: 2 * time.Second, quorum: time.Duration(1+rnd.IntN(3)) * time.Second, detect: detect + grace}
	if w.outages.calm {
		w.limits.op, w.limits.quorum = 20*time.Second, 6*time.Second
	}
}

// outage cuts all links between hosts, and those to the witness. The hosts return up to a heartbeat limit apart.
func (w *World) outage() {
	o := w.outages
	if o.running {
		return
	}
	w.count(Outage)
	if w.witness != nil {
		w.count(WitnessAway)
	}
	d := w.between(heartbeatLimit*7/10, 3*heartbeatLimit/2)
	if w.chance(0.6) {
		d = w.between(heartbeatLimit, 8*heartbeatLimit)
	}
	o.running, o.total, o.short = true, true, d < 3*heartbeatLimit
	w.tracef("-- outage for %v", d)
	for _, p := range w.procs {
		if !p.dead {
			w.recordFault(p, history.Slow, d+heartbeatLimit, false)
		}
	}
	w.later(d+heartbeatLimit, func() {}) // keeps the program running until the recorded faults have ended
	away := len(w.hosts)
	for _, h := range w.hosts {
		w.unplug(h, 1)
		w.later(d+w.between(0, heartbeatLimit), func() {
			away--
			o.running, o.total = away > 0, false
			w.tracef("-- host %d is back", h.id)
			w.unplug(h, -1)
			w.watchAll()
			w.releaseHeld()
		})
	}
	w.watchAll()
}

// unplug adds n to the count of cuts on all paths from and to a host.
func (w *World) unplug(h *machine, n int) {
	for _, x := range w.hosts {
		w.cut[[2]int{h.id, x.id}] += n
		w.cut[[2]int{x.id, h.id}] += n
	}
	if w.witness != nil {
		w.witness.away[h.id] += n
	}
}

// judgeOutage allows evictions once a single host has a quorum during an outage. It must run after each change of the view or the network.
func (w *World) judgeOutage() {
	o := w.outages
	if o == nil || !o.total {
		return
	}
	decides := func(h *machine) bool {
		votes := 0
		for _, s := range w.last.Slots() {
			if slices.ContainsFunc(w.procs, func(p *proc) bool { return p.slot == s && p.host == h }) {
				votes += 2
			}
		}
		lowest := slices.ContainsFunc(w.procs, func(p *proc) bool { return p.slot == w.last.Next(0) && p.host == h })
		return votes > w.last.Len() || votes == w.last.Len() && (w.witness == nil && lowest || w.witness != nil && o.short)
	}
	if o.calm && !slices.ContainsFunc(w.hosts, decides) {
		return
	}
	o.excused, o.total = true, false
	for _, p := range w.procs {
		if !p.dead {
			w.recordFault(p, history.Slow, time.Millisecond, true)
		}
	}
}

// degrade makes the links of a host slow or lossy for a while. Heartbeats still arrive, since they have a connection of their own.
func (w *World) degrade(h *machine, k Kind) {
	w.count(k)
	faults := w.outages.slow
	if k == LossyLink {
		faults = w.outages.lossy
	}
	change := func(n int) {
		for _, x := range w.hosts {
			faults[[2]int{h.id, x.id}] += n
			faults[[2]int{x.id, h.id}] += n
		}
	}
	d := w.between(heartbeatLimit/2, 4*heartbeatLimit)
	for _, p := range w.procs {
		if !p.dead {
			w.recordFault(p, history.Slow, d+longestHoldUp, !w.outages.calm)
		}
	}
	change(1)
	w.later(d, func() { change(-1) })
	w.later(d+longestHoldUp, func() {}) // keeps the program running until the recorded faults have ended
}

const longestHoldUp = 3 * heartbeatLimit

// holdUp returns how long a slow or lossy link delays n bytes. backlog is how long the bytes before them still need.
func (w *World) holdUp(from, to *proc, n int, backlog time.Duration) (d time.Duration) {
	if w.outages == nil || from.host == to.host {
		return 0
	}
	way := [2]int{from.host.id, to.host.id}
	if w.outages.slow[way] > 0 {
		d = max(backlog, 0) + time.Duration(n)*50*time.Microsecond
	}
	if w.outages.lossy[way] > 0 && w.chance(0.05) {
		d += w.between(heartbeatLimit/5, longestHoldUp) // retransmissions
	}
	return min(d, longestHoldUp)
}

// Health reports the link's state as a real mesh would.
func (x *peer) Health() mesh.Health {
	w := x.p.w
	if x.to.host == x.p.host {
		return mesh.Health{}
	}
	return mesh.Health{
		Faint:   x.since >= 0 && w.now-x.since >= heartbeatLimit/2 || x.resumed != 0 && w.now-x.resumed < heartbeatLimit,
		Delayed: x.since < 0 && x.conn != nil && w.now < x.conn.heldUntil,
	}
}

// restartHosts kills a rank on each of several hosts. Their launchers report the exits, and start replacements.
func (w *World) restartHosts() {
	ps := w.members()
	w.rnd.Shuffle(len(ps), func(i, j int) { ps[i], ps[j] = ps[j], ps[i] })
	var hosts []*machine
	for _, p := range ps[1:] {
		if len(hosts) == 2 || slices.Contains(hosts, p.host) {
			continue
		}
		hosts = append(hosts, p.host)
		w.later(w.between(0, 50*time.Millisecond), func() {
			p.reported = true
			w.restart(p, w.between(time.Millisecond, 150*time.Millisecond))
			w.kill(p, RestartHosts)
		})
	}
}

// crashOverlapping kills p, and a second rank while the first is being evicted or replaced.
func (w *World) crashOverlapping(p *proc) {
	w.kill(p, CrashOverlap)
	w.later(w.between(time.Millisecond, heartbeatLimit), func() {
		if q := w.victim(); q != nil {
			w.kill(q, CrashOverlap)
		}
	})
}

// checkOutages checks that a world with network faults alone still has all of its ranks at the end.
func (w *World) checkOutages() {
	if o := w.outages; o == nil || !o.calm || o.excused || slices.ContainsFunc(w.procs, func(p *proc) bool { return p.dead && p.ended != history.NoQuorum }) {
		return
	}
	for _, p := range w.procs {
		if p.dead {
			w.violate("P6", "%v gives up without a quorum, although the outage ends in time", p)
		}
	}
}
