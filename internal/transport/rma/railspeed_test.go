package rma

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/testing/long"
)

// inMemory is a route without sockets, which a virtual clock could not wait for.
func inMemory(x *target) Route {
	return Route{Network: []Path{{Dial: func(context.Context) (net.Conn, error) {
		near, far := net.Pipe()
		x.goroutines.Go(func() { x.server.Serve(far) })
		return near, nil
	}}}}
}

// blocks returns reads of 64 KiB into pinned memory.
func (p *railPair) blocks(n int) (requests []device.Request) {
	const block, distinct = 64 << 10, 256
	local := make([]byte, block*distinct)
	key := p.register(make([]byte, len(local)))
	p.pin(local)
	for i := range n {
		requests = append(requests, device.Request{Key: key, Offset: uint64(i * 7 % distinct * block), Local: local[i%distinct*block:][:block]})
	}
	return requests
}

// TestSlicingFillsUnequalRails runs on a virtual clock, so its result does not depend on the machine. Eight rails of 400 Gb/s carry
// one batch, and one of them drops to a quarter of its speed at some point of it. Completions take 100 µs to be noticed.
func TestSlicingFillsUnequalRails(t *testing.T) {
	long.Slow(t)
	const rate, count, bytes = 50e9, 100_000, 100_000 * 64 << 10
	for _, dropAfter := range []time.Duration{0, 4 * time.Millisecond, 12 * time.Millisecond} {
		onVirtualClock(t, func(t *testing.T) {
			n := &rdmatest.Network{NoData: true, Latency: 100 * time.Microsecond}
			here := simulated(t, n, 1, 8)
			for _, a := range here {
				a.Set(rdmatest.State{Rate: rate})
			}
			p := newRailPair(t, asAdapters(here), asAdapters(simulated(t, n, 2, 8)), railOptions{route: inMemory})
			q, requests, start := p.remote.NewQueue(), p.blocks(count), time.Now()
			time.AfterFunc(dropAfter, func() { here[3].Set(rdmatest.State{Rate: rate / 4}) })
			q.Post(1, requests)
			require.NoError(t, await(t, q))
			took := time.Since(start)
			share := bytes / (rate * (8*dropAfter.Seconds() + 7.25*(took-dropAfter).Seconds()))
			t.Logf("simulated: a rail drops after %v of %v: %.3f of the rails' sum", dropAfter, took.Round(time.Microsecond), share)
			require.Greater(t, share, 0.95)
		})
	}
}

// BenchmarkWorkRequest reports the CPU time of all threads for one request of a batch, over an adapter that does nothing.
func BenchmarkWorkRequest(b *testing.B) {
	n := &rdmatest.Network{Instant: true}
	p := newRailPair(b, asAdapters(simulated(b, n, 1, 1)), asAdapters(simulated(b, n, 2, 1)), railOptions{})
	q, requests := p.remote.NewQueue(), p.blocks(10_000)
	woken, done := make(chan struct{}, 1), make([]device.Completion, 1)
	wake := func() { woken <- struct{}{} }
	batch := func() {
		q.Post(1, requests)
		q.Arm(wake)
		<-woken
		if q.Poll(done) != 1 || done[0].Err != nil {
			b.Fatal(done[0].Err)
		}
	}
	cpu := func() int64 {
		var u syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
		return u.Utime.Nano() + u.Stime.Nano()
	}
	for range 10 {
		batch()
	}
	b.ReportAllocs()
	start := cpu()
	for b.Loop() {
		batch()
	}
	b.ReportMetric(float64(cpu()-start)/float64(b.N*len(requests)), "cpu-ns/request")
}
