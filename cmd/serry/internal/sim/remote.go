package sim

import (
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	devsim "github.com/serry-project/serry/device/sim"
)

// oneSided is how the processes of a world read each other's memory.
type oneSided struct {
	inlineBytes  int
	hardware     bool     // RDMA's rules apply (devsim.Adapter): a stopped process still serves reads, and its own reads still complete
	twoAddresses bool     // every process listens at two addresses, so large data is read over TCP too
	held         []func() // traffic that waits for a cut to heal or a process to continue
}

// drawOneSided draws from the seed alone. Most worlds get a threshold below the sizes of their programs.
func drawOneSided(seed uint64) oneSided {
	x := mix(seed ^ 0x1d)
	return oneSided{inlineBytes: []int{1, 1, 24, 100, 1000, 0}[x%6], hardware: x>>32%2 == 0, twoAddresses: x>>40%5 == 0}
}

// Regions and InlineBytes are the optional part of pg.Ground.
func (p *proc) Regions() device.Registry { return p.regions }
func (p *proc) InlineBytes() int         { return p.w.oneSided.inlineBytes }

// Remote is the optional part of pg.Peer.
func (x *peer) Remote() device.Remote {
	if x.remote == nil {
		var path devsim.Path = x
		if x.p.w.oneSided.hardware {
			path = adapter{x}
		}
		x.remote = devsim.NewRemote(x.to.regions, path)
	}
	return x.remote
}

// adapter is the path to a peer over RDMA.
type adapter struct{ *peer }

// retryTime is how long an adapter sends a request again before it gives up.
const retryTime = 500 * time.Millisecond

// Reconnect and Report implement devsim.Adapter.
func (a adapter) Reconnect(done func()) { a.within(50*time.Millisecond, done) }
func (a adapter) Report(done func()) {
	if a.p.w.rnd.Uint32()&15 == 0 {
		a.within(5*time.Millisecond, done)
	} else {
		a.within(50*time.Microsecond, done)
	}
}

// within calls f after a random time of at most limit, if the process is still alive.
func (x *peer) within(limit time.Duration, f func()) {
	x.p.w.after(x.p.w.between(0, limit), func() {
		if !x.p.dead {
			f()
		}
	})
}

// Carry implements devsim.Path.
func (x *peer) Carry(toOwner bool, _ int, arrive func()) {
	w, from, to := x.p.w, x.to, x.p
	if toOwner {
		from, to = to, from
	}
	var deliver func()
	deliver = func() {
		switch {
		case x.p.dead:
		case x.to.dead && w.oneSided.hardware: // its memory is gone at once, but only a timeout reports that
			x.within(retryTime, x.remote.Lose)
		case x.to.dead, x.gone, x.to.peers[x.p.pid].gone:
			x.remote.Lose()
		case w.isCut(from.host, to.host), to.stopped && !w.oneSided.hardware:
			w.oneSided.held = append(w.oneSided.held, deliver)
		default:
			arrive()
		}
	}
	w.after(w.latency(from, to), deliver)
}

// resumeReads tries the held traffic again, after a cut has healed or a process has continued.
func (w *World) resumeReads() {
	for _, deliver := range w.oneSided.held {
		w.after(w.between(0, time.Millisecond), deliver)
	}
	w.oneSided.held = nil
}

// checkIdle checks that a process without operations has nothing registered and nothing posted.
func (p *proc) checkIdle() {
	all := func([]byte) bool { return true }
	if p.regions.Any(all) {
		p.w.violate("P4", "%v has no operation under way, and still has registered memory", p)
	}
	for _, x := range p.linked {
		if x.remote != nil && x.remote.Any(all) {
			p.w.violate("P4", "%v has no operation under way, and a read from %v is still posted", p, x.to)
		}
		if slices.ContainsFunc(x.landings, (*device.Landing).Posted) {
			p.w.violate("P4", "%v has no operation under way, and a receive from %v is still posted", p, x.to)
		}
	}
}
