package pg

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/mesh"
)

// Ground is what a World stands on: its process among the others, and how callers wait in it. Join makes one of a
// mesh.Mesh and the operating system; a simulation brings its own (Simulate).
type Ground interface {
	agent.Mesh
	Host() uint64 // equal for processes of one host
	Nonce() mesh.Nonce
	Arena() []byte        // of this process
	Reserve(n int) error  // makes the first n bytes of it exist
	Peer(mesh.Nonce) Peer // nil: not linked
	// Link links to all of them that can be linked to; the error is of the others, context.DeadlineExceeded if some may live.
	Link(context.Context, []fault.Member) error
	// Describe is what plans are chosen by, but for the rank: the same wherever it is asked.
	Describe(*fault.Member) plan.Member
	Memory() collectives.Memory
	Waits
}

// Peer is another process, in one incarnation.
type Peer interface {
	agent.Peer
	Arena() []byte // nil: no memory is shared with it
	Dead() bool
	Silent() bool // nothing has come from it for the heartbeat limit
}

// Waits is how a caller waits where it does not sleep on a shared word (collectives.Memory).
type Waits interface {
	// Cores is how many processes of this host can run at once.
	Cores() int
	// Spin waits some nanoseconds, Yield until the others of this core have had a turn.
	Spin()
	Yield()
	// Await waits until something comes from one of the channels (at most two; it takes it) or one is closed, ctx is over,
	// or d has passed (0: never). The caller looks what it was.
	Await(ctx context.Context, d time.Duration, chs ...<-chan struct{})
	// Go runs what drives operations for which nobody waits.
	Go(f func())
}

// Asked is a context that may end without its Done: who waits has to ask its Err that often, on his own thread. It is that
// of a caller whose program wants to be asked.
type Asked interface {
	context.Context
	Every() time.Duration
}

// machine is the Ground that Join makes.
type realGround struct {
	*mesh.Mesh
}

func (m realGround) Peer(n mesh.Nonce) Peer {
	if p := m.Mesh.Peer(n); p != nil {
		return p
	}
	return nil
}

// Link implements Ground.
func (m realGround) Link(ctx context.Context, ms []fault.Member) error {
	errs := make([]error, len(ms))
	var wg sync.WaitGroup
	for i, x := range ms {
		if x.Nonce == fault.Nonce(m.Nonce()) {
			continue
		}
		wg.Go(func() {
			defer bug.Caught()
			if _, err := m.Connect(ctx, x.Addr); err != nil {
				errs[i] = fmt.Errorf("rank %d: %w", x.Slot, err)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Describe implements Ground.
func (realGround) Describe(x *fault.Member) plan.Member {
	d := plan.Member{Host: x.Host}
	if a, err := mesh.ParseAddr(x.Addr); err == nil {
		d.Cores, d.Costs, d.RDMA = a.Cores, a.Costs, a.RDMA
		if a.OnlyTCP {
			d.Host = binary.LittleEndian.Uint64(x.Nonce[:])
		}
	}
	return d
}

func (m realGround) Memory() collectives.Memory { return nil } // the machine's own
func (m realGround) Cores() int                 { return host.Cores() }
func (m realGround) Spin()                      { host.Spin(1) }
func (m realGround) Yield()                     { m.Expect(); host.SchedYield() }
func (m realGround) Go(f func()) {
	go func() {
		defer bug.Caught()
		f()
	}()
}

// Await implements Waits.
func (m realGround) Await(ctx context.Context, d time.Duration, chs ...<-chan struct{}) {
	m.Expect()
	var a, b <-chan struct{}
	switch len(chs) {
	case 2:
		a, b = chs[0], chs[1]
	case 1:
		a = chs[0]
	}
	var timer <-chan time.Time
	if d > 0 {
		t := time.NewTimer(d)
		defer t.Stop()
		timer = t.C
	}
	var ask <-chan time.Time
	if c, ok := ctx.(Asked); ok {
		t := time.NewTicker(c.Every())
		defer t.Stop()
		ask = t.C
	}
	for {
		select {
		case <-a:
		case <-b:
		case <-ctx.Done():
		case <-timer:
		case <-ask:
			if ctx.Err() == nil {
				continue
			}
		}
		return
	}
}
