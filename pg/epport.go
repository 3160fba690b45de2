package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/epport"
	"github.com/serry-project/serry/mesh"
)

func init() { epport.Of = func(g any) any { return epPort{g.(*Group)} } }

// epPort is what package ep needs of a group beyond its exported methods.
type epPort struct{ g *Group }

// Blocks returns the shared memory that the group's exchanges can refer to.
func (p epPort) Blocks() *collectives.Blocks { return p.g.comm.Blocks() }

// ListenHost returns the IP address at which other ranks reach this process.
func (p epPort) ListenHost() string {
	a, err := mesh.ParseAddr(p.g.w.mesh.Addr())
	if err != nil {
		return ""
	}
	host, _, _ := net.SplitHostPort(a.TCP[0])
	return host
}

// Private makes a group of the same ranks for exchanges of any size, as a collective call of the group's active members.
// A replacement gets the group that its slot already has, and found is true. Ranks that die meanwhile do not matter.
func (p epPort) Private(ctx context.Context, purpose string) (g *Group, found bool, err error) {
	w, name := p.g.w, fmt.Sprintf("ep %s of group %x", purpose, p.g.id)
	if p.g.retired.Load() {
		return nil, false, fmt.Errorf("%w: group %x", ErrClosed, p.g.id)
	}
	opts := Options{Mode: Raise, Pairs: true, SlotBytes: anySlotBytes, Timeout: p.g.opts.Timeout}
	found = w.Given(name)
	for {
		g, err = w.Named(ctx, name, p.g.slots, opts)
		if lost := (*RankLost)(nil); !errors.As(err, &lost) {
			return g, found, err
		}
	}
}

// Start publishes one exchange that is an operation by itself. Pair.Combined waits for it.
func (p epPort) Start(ctx context.Context, x *Exchange) (*Pair, error) {
	return p.g.startPair(ctx, x, true)
}

// Timeout returns the timeout of the next exchange.
func (p epPort) Timeout() time.Duration {
	return cmp.Or(time.Duration(p.g.exchangeTimeout.Load()), p.g.opts.Timeout)
}

// GPUFailed makes this process leave the world because of err, and returns the error for the caller.
func (p epPort) GPUFailed(err error) error { return p.g.w.gpuFailed(err) }

// Uncombined adds to the number of steps between dispatch and combine. No newcomer can enter while there is one.
func (p epPort) Uncombined(delta int) { p.g.uncombined.Add(int32(delta)) }

// SetTimeout sets the timeout of the exchanges that start from now on; 0 is the group's.
func (p epPort) SetTimeout(d time.Duration) { p.g.exchangeTimeout.Store(int64(d)) }

// drainWait is how long Drain waits for peers that are still reading.
const drainWait = 2 * time.Second

// Drain returns the group's idle blocks to the system. Those that peers go on reading for long are returned later.
func (p epPort) Drain(ctx context.Context) {
	w := p.g.w
	for end := w.ground.Now() + drainWait; !p.Blocks().Drain(); w.ground.Await(ctx, time.Millisecond) {
		if w.overErr() != nil {
			return
		}
		if ctx.Err() != nil || w.ground.Now() > end || p.g.comm.Failed() || p.g.aborted.Load() != nil {
			w.agent.Do(func() { w.tidyAt = w.ground.Now() + tidyEvery })
			return
		}
	}
}
