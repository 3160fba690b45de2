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

// Ground is a World's environment: its links to other processes, its shared memory, its clock, and its ways to wait. Join builds one
// from a mesh.Mesh and the operating system. A simulation passes its own to Simulate.
type Ground interface {
	agent.Mesh
	Host() uint64 // equal for processes of one host
	Nonce() mesh.Nonce
	Arena() []byte        // this process's shared memory
	Reserve(n int) error  // commits the first n bytes of the arena
	Peer(mesh.Nonce) Peer // nil: not linked
	// Link connects to as many of the members as it can. Its error describes the others, and wraps context.DeadlineExceeded if some of
	// them may be alive.
	Link(context.Context, []fault.Member) error
	// Describe returns the properties of a member by which algorithms are chosen, without its rank. They are equal in all processes.
	Describe(*fault.Member) plan.Member
	Memory() collectives.Memory
	Waits
}

// Peer is one incarnation of another process.
type Peer interface {
	agent.Peer
	Arena() []byte // nil: no memory is shared with it
	Dead() bool
	Silent() bool // nothing has come from it for the heartbeat limit
}

// Waits has the methods with which a caller waits. Sleeping on shared memory is not among them; see collectives.Memory.
type Waits interface {
	// Cores returns how many processes of this host can run at once.
	Cores() int
	// Spin waits for some nanoseconds. Yield lets the other threads of this core run.
	Spin()
	Yield()
	// Await waits until it receives from one of at most two channels, ctx ends, or d has passed. A d of 0 means no limit. The caller
	// must check which it was.
	Await(ctx context.Context, d time.Duration, chs ...<-chan struct{})
	// Go runs f in the background. It starts the progress goroutines, among others.
	Go(f func())
}

// Asked is a context that may end without closing its Done channel. A waiting caller polls its Err method on its own thread, at the
// interval that Every returns. It is for programs that can only be polled for a cancellation, such as Python with its signal handlers.
type Asked interface {
	context.Context
	Every() time.Duration
}

// realGround is the Ground that Join builds.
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
		d.Cores, d.Costs, d.RDMA, d.Addresses = a.Cores, a.Costs, a.RDMA, len(a.TCP)
		if a.OnlyTCP {
			d.Host = binary.LittleEndian.Uint64(x.Nonce[:])
		}
	}
	return d
}

func (m realGround) Memory() collectives.Memory { return nil } // nil selects real shared memory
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
	m.Blocked(true)
	defer m.Blocked(false)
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
