package sim

import (
	"bytes"
	"testing"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"

	"github.com/stretchr/testify/require"
)

func TestQueues(t *testing.T) {
	devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
		n, regions := New(1), NewRegistry(1)
		go n.Drive(t.Context().Done())
		return devicetest.Target{
			Registry: regions,
			Remote:   n.Remote(0, 1, regions, Params{Latency: 50 * time.Microsecond, Jitter: 20 * time.Microsecond, Bandwidth: 1e10}),
			Stall:    func() func() { n.Partition(0, 1); return n.HealAll },
			Cut:      func() { n.Cut(0, 1) },
			Gone:     func() { n.Crash(1) },
		}
	})
}

// reading is node 0 about to read 1 MB of node 1, over a path of 1 ms and 1 GB/s.
type reading struct {
	net      *Network
	regions  *Registry
	remote   *Remote
	queue    device.Queue
	key      device.Key
	src, dst []byte
}

func startReading(t *testing.T) *reading {
	x := &reading{net: New(1), regions: NewRegistry(1), src: bytes.Repeat([]byte{7}, 1e6), dst: make([]byte, 1e6)}
	x.remote = x.net.Remote(0, 1, x.regions, Params{Latency: time.Millisecond, Bandwidth: 1e9})
	var err error
	x.key, err = x.regions.Register(device.Span{Bytes: x.src}, device.RemoteRead)
	require.NoError(t, err)
	x.queue = x.remote.NewQueue()
	x.queue.Post(5, []device.Request{{Op: device.Read, Key: x.key, Local: x.dst}})
	return x
}

// settle runs the network until it is idle, and returns the completions.
func (x *reading) settle() []device.Completion {
	x.net.Settle(time.Hour, nil)
	done := make([]device.Completion, 2)
	return done[:x.queue.Poll(done)]
}

func TestReadTakesARoundTripAndItsBandwidth(t *testing.T) {
	x := startReading(t)
	var woken time.Duration
	x.queue.Arm(func() { woken = x.net.Now() })
	require.Equal(t, []device.Completion{{ID: 5}}, x.settle())
	require.Equal(t, x.src, x.dst)
	require.InDelta(t, 3*time.Millisecond, woken, float64(time.Microsecond))
}

func TestReadSeesTheRegionAsItIsOnDelivery(t *testing.T) {
	x := startReading(t)
	x.net.Advance(time.Millisecond + time.Microsecond) // the request has arrived
	x.src[0] = 8
	require.Equal(t, []device.Completion{{ID: 5}}, x.settle())
	require.EqualValues(t, 8, x.dst[0])

	x = startReading(t)
	x.net.Advance(time.Millisecond + time.Microsecond)
	x.regions.Revoke(x.key)
	require.ErrorIs(t, x.settle()[0].Err, device.ErrKey)
}

func TestReadWaitsOutAPartition(t *testing.T) {
	x := startReading(t)
	x.net.PartitionOneWay(1, 0)
	require.Empty(t, x.settle())
	require.True(t, x.remote.Any(func(b []byte) bool { return &b[0] == &x.dst[0] }))
	x.net.HealAll()
	require.Equal(t, []device.Completion{{ID: 5}}, x.settle())
	require.Equal(t, x.src, x.dst)
}

func TestReadOfACrashedNodeFails(t *testing.T) {
	x := startReading(t)
	x.net.Crash(1)
	require.ErrorIs(t, x.settle()[0].Err, device.ErrLost)
}

func TestDrainedReadDoesNotLand(t *testing.T) {
	x := startReading(t)
	x.net.Advance(time.Millisecond + time.Microsecond)
	require.NoError(t, x.queue.Drain(t.Context()))
	clear(x.dst)
	require.Empty(t, x.settle())
	require.Equal(t, make([]byte, len(x.dst)), x.dst)
}
