package sim

import (
	"time"

	"github.com/serry-project/serry/device"
	devsim "github.com/serry-project/serry/device/sim"
)

// oneSided is how the processes of a world read each other's memory.
type oneSided struct {
	inlineBytes int
	hardware    bool     // a stopped process still serves reads, and its own still land, as with RDMA
	held        []func() // traffic that waits for a cut to heal or a process to continue
}

// drawOneSided draws from the seed alone. Most worlds get a threshold below the sizes of their programs.
func drawOneSided(seed uint64) oneSided {
	x := mix(seed ^ 0x1d)
	return oneSided{inlineBytes: []int{1, 1, 24, 100, 1000, 0}[x%6], hardware: x>>32%2 == 0}
}

// Regions and InlineBytes are the optional part of pg.Ground.
func (p *proc) Regions() device.Registry { return p.regions }
func (p *proc) InlineBytes() int         { return p.w.oneSided.inlineBytes }

// Remote is the optional part of pg.Peer.
func (x *peer) Remote() device.Remote {
	if x.remote == nil {
		x.remote = devsim.NewRemote(x.to.regions, x)
	}
	return x.remote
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
	}
}
