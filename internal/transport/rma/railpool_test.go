package rma

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/transport/rails"
)

// crowd is one host's Remotes to many peers. One simulated host plays all those, and moves no bytes.
type crowd struct {
	*cluster
	remotes []*Remote
	read    device.Request
}

func newCrowd(t *testing.T, ports, peers, bytes int) *crowd {
	c := &crowd{cluster: newFabric(t, rdma.InfiniBand, ports, false, railOptions{})}
	c.network.NoData = true
	c.server.options.Rails.Budget = rails.NewBudget(1 << 20)
	c.read = device.Request{Key: c.offer(make([]byte, bytes)), Local: make([]byte, bytes)}
	c.pin(c.read.Local)
	for range peers {
		r := NewRemote(inMemory(c.target), Options{Rails: c.set})
		t.Cleanup(func() { _ = r.Close() })
		c.remotes = append(c.remotes, r)
	}
	return c
}

// readFrom reads from the given peers at once.
func (c *crowd) readFrom(flows int, remotes ...*Remote) {
	var queues []*queue
	for _, r := range remotes {
		q := r.NewQueue().(*queue)
		q.SetFlows(flows)
		q.Post(1, []device.Request{c.read})
		queues = append(queues, q)
	}
	for _, q := range queues {
		require.NoError(c.t, await(c.t, q))
	}
	time.Sleep(time.Millisecond) // dials end
}

// queuePairs returns how many the host has on each port, and in all.
func (c *crowd) queuePairs() (onPorts []int, all int) {
	for _, a := range c.here {
		onPorts, all = append(onPorts, a.Usage().Conns), all+a.Usage().Conns
	}
	return onPorts, all
}

func portsUsed(r *Remote) int { return len((&railPair{remote: r}).used()) }

func TestBusyPeersDivideThePorts(t *testing.T) {
	for _, x := range []struct{ ports, peers, want int }{{8, 1, 16}, {8, 5, 10}, {8, 255, 255}, {32, 1, 32}, {32, 5, 30}, {32, 40, 40}} {
		onVirtualClock(t, func(t *testing.T) {
			c := newCrowd(t, x.ports, x.peers, max(32<<20/x.peers, min(x.ports, 8)<<20/4*3))
			resume := c.network.Hold() // no test read ends before all have posted
			time.AfterFunc(time.Millisecond, resume)
			c.readFrom(x.peers, c.remotes...)
			onPorts, all := c.queuePairs()
			require.Equal(t, x.want, all, "%+v", x)
			for _, n := range onPorts {
				require.InDelta(t, float64(all)/float64(x.ports), n, 1, "%+v: %v", x, onPorts)
			}
		})
	}
}

func TestPeersThatAreSeenAtWorkDivideThePorts(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		c := newCrowd(t, 8, 8, 16<<20)
		c.server.mu.Lock() // the target tells its ports only when all have posted
		var queues []device.Queue
		for _, r := range c.remotes {
			q := r.NewQueue()
			q.Post(1, []device.Request{c.read})
			queues = append(queues, q)
		}
		resume := c.network.Hold()
		c.server.mu.Unlock()
		time.Sleep(time.Millisecond)
		onPorts, _ := c.queuePairs()
		require.Equal(t, []int{1, 1, 1, 1, 1, 1, 1, 1}, onPorts)
		for _, q := range queues {
			require.NoError(t, q.Drain(t.Context()))
		}
		resume()
		require.Zero(t, c.set.Budget.Busy())
	})
}

func TestIdleQueuePairsYieldToTheBudget(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const limit, peers = 96, 20
		c := newCrowd(t, 8, peers, 16<<20)
		c.set.Budget = rails.NewBudget(limit)
		for _, r := range c.remotes {
			c.readFrom(1, r)
			require.Equal(t, 8, portsUsed(r), "a single large transfer takes all ports")
			_, all := c.queuePairs()
			require.LessOrEqual(t, all, limit)
			time.Sleep(2 * yieldAfter)
		}
		time.Sleep(2 * idleAfter)
		require.True(t, c.set.Budget.Take(rails.SamePort))
		require.False(t, c.set.Budget.Tight())
		_, all := c.queuePairs()
		require.Zero(t, all)
	})
}

func TestTargetRefusesQueuePairsBeyondItsBudget(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const limit, peers = 12, 6
		c := newCrowd(t, 8, peers, 16<<20)
		c.server.options.Rails.Budget = rails.NewBudget(limit)
		for _, r := range c.remotes {
			c.readFrom(1, r)
			require.Equal(t, "rdma", r.Caps().Name)
			for _, x := range r.Stats().Paths {
				require.NoError(t, x.Err)
			}
		}
		_, all := c.queuePairs()
		require.Less(t, all, limit+peers, "beyond the budget, each peer has one")
	})
}

func TestFewLanesFindTheOnlyRailThatWorks(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		c := newFabric(t, rdma.InfiniBand, 8, true, railOptions{forced: true})
		for _, a := range c.there[1:] {
			a.Set(rdmatest.State{Cut: true})
		}
		c.roundTrip(c.register(make([]byte, 100)), 100)
		require.Equal(t, []string{"0-0"}, c.used())
	})
}

// A peer that many dial at once may be slow to answer. That is no reason to dial it on all ports.
func TestSlowSetupOpensNoMoreLanes(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		var dials atomic.Int32
		c := newFabric(t, rdma.InfiniBand, 8, false, railOptions{route: func(x *target) Route {
			return Route{Network: []Path{{Dial: func(ctx context.Context) (net.Conn, error) {
				if n := dials.Add(1); n == 2 || n == 3 { // the first asks for the ports
					<-ctx.Done()
					return nil, ctx.Err()
				}
				return inMemory(x).Network[0].Dial(ctx)
			}}}}
		}})
		c.repeat([]device.Request{{Key: c.register(make([]byte, 2<<20)), Local: make([]byte, 2<<20)}}, 2, time.Second)
		_, all := (&crowd{cluster: c}).queuePairs()
		require.Equal(t, 2, all)
	})
}
