package rma

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
)

func TestRampDoublesWhileTheRateGrows(t *testing.T) {
	const flow = 1e9
	for _, x := range []struct {
		link        float64
		start, want int
	}{{1e9, 2, 2}, {4e9, 2, 4}, {7e9, 4, 8}, {100e9, 2, 16}, {100e9, 3, 16}} {
		r, now := ramp{lanes: x.start}, time.Duration(0)
		for range 10_000 {
			start := now
			now += time.Duration(maxSliceBytes / min(flow*float64(r.lanes), x.link) * 1e9)
			r.observe(maxSliceBytes, start, now, true)
			now += time.Second // a pause between transfers does not count, nor a slice that had no other behind it
			r.observe(1, now-time.Second, now, false)
		}
		require.Equal(t, ramp{lanes: x.want, settled: true}, ramp{lanes: r.lanes, settled: r.settled}, "%+v", x)
	}
}

// limitedFlow is a connection that receives 100 MB/s, and takes one of a link's tokens meanwhile.
type limitedFlow struct {
	net.Conn
	link chan struct{}
}

func (c limitedFlow) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 1000 {
		c.link <- struct{}{}
		time.Sleep(time.Duration(n) * 10)
		<-c.link
	}
	return n, err
}

func TestConnectionsOverTCP(t *testing.T) {
	real := lanesPerPath
	t.Cleanup(func() { lanesPerPath = real })
	lanesPerPath = func() int { return 2 }
	for _, x := range []struct {
		variable        string
		megabytes, want int
	}{{"", 160, 4}, {"1", 8, 1}, {"16", 24, 16}} {
		t.Setenv("SERRY_TCP_STREAMS", x.variable)
		onVirtualClock(t, func(t *testing.T) {
			p, link := &railPair{target: newTarget(t, Options{})}, make(chan struct{}, 4)
			p.remote = NewRemote(Route{Network: []Path{{Dial: func(ctx context.Context) (net.Conn, error) {
				conn, err := inMemory(p.target).Network[0].Dial(ctx)
				return limitedFlow{conn, link}, err
			}}}}, Options{})
			defer p.remote.Close()
			key, local := p.register(make([]byte, 1<<20)), make([]byte, x.megabytes<<20)
			var requests []device.Request
			for i := range x.megabytes {
				requests = append(requests, device.Request{Key: key, Local: local[i<<20:][:1<<20]})
			}
			p.repeat(requests, 1, time.Second)
			require.Equal(t, x.want, p.remote.Stats().Paths[0].Connections, "%+v", x)
		})
	}
}
