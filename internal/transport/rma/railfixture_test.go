package rma

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// simulated makes the adapters of one host, each on its own subnet, and checks at the end that nothing of them has leaked.
func simulated(t testing.TB, n *rdmatest.Network, host, count int) (list []*rdmatest.Adapter) {
	for i := range count {
		ip := netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, byte(i), byte(host)}), 24)
		list = append(list, n.NewAdapter(rdma.Port{Device: fmt.Sprint("sim", i), Number: 1, Fabric: rdma.RoCE, IP: ip}))
	}
	t.Cleanup(func() {
		for _, a := range list {
			u := a.Usage()
			require.Equal(t, rdmatest.Usage{Bytes: u.Bytes}, u, "%s of host %d", a.Port().Device, host)
		}
	})
	return list
}

func asAdapters(list []*rdmatest.Adapter) (adapters []rdma.Adapter) {
	for _, a := range list {
		adapters = append(adapters, a)
	}
	return adapters
}

// railPair is a target and an initiator that have rails.
type railPair struct {
	*target
	remote *Remote
	set    *rails.Set    // of the initiator
	local  *region.Table // of the initiator
	log    logBuffer
}

type railOptions struct {
	forced              bool
	prefer, preferThere func([]byte) uint64
	route               func(*target) Route
}

func newRailPair(t testing.TB, here, there []rdma.Adapter, o railOptions) *railPair {
	p := &railPair{set: rails.New(here, o.forced, o.prefer), local: region.NewTable()}
	var far *rails.Set
	if len(there) > 0 {
		far = rails.New(there, false, o.preferThere)
	}
	t.Cleanup(far.Close)
	p.target = newTarget(t, Options{Rails: far})
	p.set.Attach(p.local)
	if o.route == nil {
		o.route = func(x *target) Route { return x.route("tcp") }
	}
	p.remote = NewRemote(o.route(p.target), Options{Rails: p.set, Log: slog.New(slog.NewTextHandler(&p.log, &slog.HandlerOptions{Level: slog.LevelWarn}))})
	t.Cleanup(func() {
		_ = p.remote.Close()
		p.set.Close()
	})
	return p
}

// pin makes local memory usable without a staging buffer.
func (p *railPair) pin(b []byte) device.Key {
	key, err := p.local.Register(device.Span{Bytes: b}, device.RemoteRead)
	require.NoError(p.t, err)
	require.NoError(p.t, p.set.Pin(key, true))
	return key
}

// carried returns the payload bytes of each rail, and of TCP.
func (p *railPair) carried() (onRails []uint64, tcp uint64) {
	for _, x := range p.remote.Stats().Paths {
		if strings.Contains(x.Name, " -> ") {
			onRails = append(onRails, x.Read+x.Written)
		} else {
			tcp += x.Read + x.Written
		}
	}
	return onRails, tcp
}

// roundTrip writes random bytes to the target and reads them back.
func (p *railPair) roundTrip(key device.Key, n int) {
	p.t.Helper()
	data, back := random(n), make([]byte, n)
	require.NoError(p.t, do(p.t, p.remote, device.Write, key, data))
	require.NoError(p.t, do(p.t, p.remote, device.Read, key, back))
	require.True(p.t, bytes.Equal(data, back), "the bytes that were read differ from those written")
}

// untilAllRailsCarry repeats round trips until one has used every rail and no TCP.
func (p *railPair) untilAllRailsCarry(key device.Key, n int) {
	p.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); ; {
		before, tcpBefore := p.carried()
		p.roundTrip(key, n)
		after, tcp := p.carried()
		all := len(before) == len(after) && tcp == tcpBefore
		for i := range before {
			all = all && after[i] > before[i]
		}
		if all {
			return
		}
		require.True(p.t, time.Now().Before(deadline), "a rail is not used: %+v", p.remote.Stats().Paths)
	}
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// pinningRemote pins the local memory of each Post of one request for as long as it is pending.
type pinningRemote struct {
	*Remote
	pair *railPair
}

type pinningQueue struct {
	device.Queue
	pair *railPair
	keys map[uint64]device.Key
}

func (r pinningRemote) NewQueue() device.Queue {
	return pinningQueue{r.Remote.NewQueue(), r.pair, map[uint64]device.Key{}}
}

func (q pinningQueue) Post(id uint64, requests []device.Request) {
	if len(requests) == 1 && len(requests[0].Local) > 0 {
		q.keys[id] = q.pair.pin(requests[0].Local)
	}
	q.Queue.Post(id, requests)
}

func (q pinningQueue) Poll(done []device.Completion) int {
	n := q.Queue.Poll(done)
	for _, c := range done[:n] {
		q.pair.local.Revoke(q.keys[c.ID])
		delete(q.keys, c.ID)
	}
	return n
}

// Drain leaves the memory pinned, so that only the drain can keep the adapter from it.
func (q pinningQueue) Drain(ctx context.Context) error {
	clear(q.keys)
	return q.Queue.Drain(ctx)
}
