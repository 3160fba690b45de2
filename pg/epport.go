package pg

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/mesh"
)

// Internal is for serry's own packages, which alone can make its argument. It is not part of the released interface.
func (g *Group) Internal(epport.Key) epPort { return epPort{g} }

// epPort is what package ep, the lanes and libserry need of a group beyond its exported methods.
type epPort struct{ g *Group }

// Blocks returns the shared memory that the group's exchanges can refer to.
func (p epPort) Blocks() *collectives.Blocks { return p.g.comm.Blocks() }

// ListenHost returns the IP address at which other ranks reach this process.
func (p epPort) ListenHost() string {
	a, err := mesh.ParseAddr(p.g.proc.mesh.Addr())
	if err != nil {
		return ""
	}
	host, _, _ := net.SplitHostPort(a.TCP[0])
	return host
}

// Private makes a group with the same ranks that only package ep uses. Its exchanges have no size limit. All active members call it.
// It succeeds even if ranks die meanwhile. A replacement gets the group that its rank already has, and found is true.
func (p epPort) Private(ctx context.Context, purpose string) (g *Group, found bool, err error) {
	return p.PrivateOf(ctx, purpose, p.g.worldRanks)
}

// PrivateOf is Private for some world ranks of the group, which alone call it.
func (p epPort) PrivateOf(ctx context.Context, purpose string, ranks []int) (g *Group, found bool, err error) {
	w, name := p.g.w, fmt.Sprintf("ep %s of group %x", purpose, p.g.id)
	if p.g.closedHere.Load() {
		return nil, false, fmt.Errorf("%w: group %x", ErrClosed, p.g.id)
	}
	if p.g.forEP.outOfStep.Load() {
		return nil, false, errors.New("this replacement could not take over an earlier buffer of the group: restart the process")
	}
	opts := Options{Mode: Raise, Pairs: true, SlotBytes: anySlotBytes, Timeout: p.g.opts.Timeout}
	found = w.Given(name)
	for {
		g, err = w.Named(ctx, name, ranks, opts)
		if err == nil {
			g.forEP.purpose.Store(&purpose)
		}
		if lost := (*RankLost)(nil); !errors.As(err, &lost) {
			return g, found, err
		}
	}
}

// Quit takes this rank out of a private group without waiting for the others. If they keep using the group, they see this rank as lost.
// Quit reports whether it has abandoned operations in flight.
func (p epPort) Quit(ctx context.Context) (abandoned bool, err error) { return p.g.quit(ctx) }

// Refuse makes all later calls of Private fail. It is for a replacement that could not take over one of its predecessor's buffers. The
// other ranks do not repeat their calls for it, so it would wait for them for ever.
func (p epPort) Refuse() { p.g.forEP.outOfStep.Store(true) }

// Hosts returns an id of each rank's host. It is the same on all ranks, also after losses and replacements; 0 is unknown.
func (p epPort) Hosts() []uint64 { return p.g.forEP.firstHosts() }

// SetJoinerState sets the function that returns the state which a joiner inherits with the group. That function is called on another goroutine,
// during a Boundary.
func (p epPort) SetJoinerState(state func() []byte) { p.g.forEP.joinerState.Store(&state) }

// Inherited returns the state that a member's SetJoinerState function supplied when this process joined.
func (p epPort) Inherited() []byte { return p.g.forEP.inherited }

// Log returns the world's logger.
func (p epPort) Log() *slog.Logger { return p.g.proc.log }

// Work returns the meter of this process's experts. It is nil in a simulation.
func (p epPort) Work() epport.WorkMeter { return p.g.proc.obs.card.Work() }

// MinRanks returns how many of the group's ranks must stay for the world to keep Config.MinSize, and the MIN of its launcher.
func (p epPort) MinRanks() int {
	v := p.g.comm.Current()
	return max(p.g.proc.leastAfterDrain-len(p.g.w.views.current().Members)+v.Active.Len(), 0)
}

// Admitted returns how many of the group's ranks are within the world's size. A private group also has the ranks to
// which the world may grow.
func (p epPort) Admitted() int {
	n, _ := slices.BinarySearch(p.g.worldRanks, p.g.w.Size())
	return n
}

// CountExperts adds to the metrics of experts without a live replica, and of those that depend on one rank or host.
func (p epPort) CountExperts(missing, rank, host int) {
	p.g.proc.obs.countMissing(missing, 0)
	p.g.proc.obs.expertsOnOneRank.Add(int64(rank))
	p.g.proc.obs.expertsOnOneHost.Add(int64(host))
}

// CountOutage adds to the number of experts that a repairer knows to be missing, which needs no step.
func (p epPort) CountOutage(missing int) { p.g.proc.obs.countMissing(0, missing) }

// AdmitOnlyIfQuiet makes a Boundary admit nobody while this process has operations in flight, instead of completing them.
// That is for a caller which runs beside the program: such an operation may wait for a rank that the Boundary holds up.
func (p epPort) AdmitOnlyIfQuiet(on bool) { p.g.w.gate.onlyIfQuiet.Store(on) }

// Active is Group.Active with group ranks. The caller must not change them.
func (p epPort) Active() (*Set, uint64) {
	v := p.g.comm.Current()
	p.g.reports.world.seen.raise(v.Epoch)
	return &v.Ranks, v.Epoch
}

// Timeout returns the timeout of the next exchange.
func (p epPort) Timeout() time.Duration { return p.g.exchangeTimeout() }

// GPUFailed makes this process leave the world because of err, and returns the error for the caller.
func (p epPort) GPUFailed(err error) error { return p.g.proc.gpuFailed(err) }

// Uncombined adds delta to the number of steps that are between dispatch and combine. No joiner is admitted while that number is positive.
func (p epPort) Uncombined(delta int) { p.g.forEP.uncombined.Add(int32(delta)) }

// SetTimeout sets the timeout of the exchanges that start from now on; 0 is the group's.
func (p epPort) SetTimeout(d time.Duration) { p.g.pairTimeout.Store(int64(d)) }

// drainWait is how long Drain waits for peers that are still reading.
const drainWait = 2 * time.Second

// Drain returns the memory of the group's unused blocks to the system. Blocks that peers keep reading for longer than drainWait are
// returned later.
func (p epPort) Drain(ctx context.Context) {
	w := p.g.w
	for end := w.proc.ground.Now() + drainWait; !p.Blocks().Drain(); w.proc.ground.Await(ctx, time.Millisecond) {
		if w.proc.overErr() != nil {
			return
		}
		if ctx.Err() != nil || w.proc.ground.Now() > end || p.g.comm.Failed() || p.g.aborted.Load() != nil {
			w.proc.agent.Do(func() { w.keeper.tidyTimer.set(w.proc.ground.Now() + tidyEvery) })
			return
		}
	}
}

// Delivered reports whether an abort can no longer fail, on another member, an operation that this rank has completed.
func (p epPort) Delivered() bool {
	g := p.g
	if g.proc.overErr() != nil || g.closed.Load() || g.aborted.Load() != nil || g.comm.Failed() {
		return true
	}
	g.comm.Tell()
	return g.comm.Finished()
}

// GrownAt returns the epoch at which the group was created or a rank last entered the world. It changes only inside a Boundary, so it is
// the same on all members at the same point of their program.
func (p epPort) GrownAt() uint64 {
	return max(p.g.reports.admitted.Load(), p.g.reports.world.admitted.Load())
}

// WorldAt returns the ranks that are active in the world's view of an epoch.
func (p epPort) WorldAt(epoch uint64) (active Set) {
	for _, m := range p.g.w.views.at(epoch).Members {
		active.Add(m.Slot)
	}
	return active
}
