package rma

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/region"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func share(t *testing.T) func(int) device.Span {
	return func(n int) device.Span {
		s, err := host.CreateSegment("test", n)
		require.NoError(t, err)
		t.Cleanup(func() { _ = s.Close() })
		return device.Span{Bytes: s.Bytes()[:n], Shared: true, FD: s.FD()}
	}
}

func TestConformance(t *testing.T) {
	long.Slow(t)
	for _, transport := range []string{"tcp", "tls", "cma", "shm"} {
		t.Run(transport, func(t *testing.T) {
			devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
				x := newTarget(t, Options{NoCMA: transport == "shm"})
				route := x.route(transport)
				r := NewRemote(route, Options{})
				require.NoError(t, do(t, r, device.Read, x.register([]byte{1}), []byte{0}))
				if r.Caps().Name == "shm" && transport == "cma" {
					_ = r.Close()
					t.Skip("the kernel refuses cross-process reads")
				}
				require.Equal(t, transport, r.Caps().Name)
				target := devicetest.Target{Registry: x.table, Remote: r, Stall: x.stall, Cut: x.cut, Gone: x.end, Allocates: transport == "tls"}
				if route.SameHost != nil {
					target.Share = share(t)
				}
				return target
			})
		})
	}
	t.Run("local", func(t *testing.T) {
		devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
			table := region.NewTable()
			return devicetest.Target{Registry: table, Remote: NewLocal(table), Share: share(t)}
		})
	})
}

func random(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b)
	return b
}

func TestCorruptionIsRepaired(t *testing.T) {
	x := newTarget(t, Options{})
	p, path := x.proxied()
	r := NewRemote(Route{Network: []Path{path}}, Options{})
	defer r.Close()
	memory := make([]byte, 300_000)
	key := x.register(memory)
	require.NoError(t, do(t, r, device.Read, key, []byte{0}))
	for _, at := range []int64{2, 5, 17, 35, 60, 64, 66, 100, 200_000} { // in headers, entries, replies and payloads
		data, back := random(len(memory)), make([]byte, len(memory))
		p.corrupt.Store(at)
		require.NoError(t, do(t, r, device.Write, key, data), at)
		p.corrupt.Store(at)
		require.NoError(t, do(t, r, device.Read, key, back), at)
		require.True(t, bytes.Equal(data, back), at)
	}
	require.NotZero(t, r.Stats().ChecksumErrors)
	require.NotZero(t, r.Stats().Retries)

	p.corrupt.Store(-1)
	require.ErrorIs(t, do(t, r, device.Write, key, random(20_000)), errChecksum)
	require.ErrorIs(t, do(t, r, device.Read, key, random(20_000)), errChecksum)
}

func TestFailoverAndHealing(t *testing.T) {
	x := newTarget(t, Options{})
	first, firstPath := x.proxied()
	_, secondPath := x.proxied()
	r := NewRemote(Route{Network: []Path{firstPath, secondPath}}, Options{})
	defer r.Close()
	memory := make([]byte, 8<<20)
	key, old := x.register(memory), random(len(memory))
	writeUntilBothAreUsed := func(data []byte) {
		before := r.Stats().Paths
		require.Eventually(t, func() bool {
			require.NoError(t, do(t, r, device.Write, key, data))
			now := r.Stats().Paths
			return now[0].Written > before[0].Written && now[1].Written > before[1].Written
		}, time.Minute, time.Millisecond)
	}
	writeUntilBothAreUsed(old)

	first.silent.Lock()
	for r.Stats().Retries == 0 {
		require.NoError(t, do(t, r, device.Write, key, old))
	}
	// The silent path still holds bytes of the old writes. They must not land on what the owner does next.
	x.table.Revoke(device.Key{}) // orders the server's stores before ours
	clear(memory)
	first.silent.Unlock()
	time.Sleep(100 * time.Millisecond)
	back := make([]byte, len(memory))
	require.NoError(t, do(t, r, device.Read, key, back))
	require.True(t, bytes.Equal(make([]byte, len(memory)), back), "a write landed after its repetition had completed")

	writeUntilBothAreUsed(random(len(memory)))
}

func TestSlowPathGetsLessWork(t *testing.T) {
	long.Slow(t)
	x := newTarget(t, Options{})
	slow, slowPath := x.proxied()
	_, fastPath := x.proxied()
	key := x.register(make([]byte, 64<<20))
	var paths []PathStats
	// A busy machine slows the fast path down too, so the second attempt has a larger difference.
	for _, delay := range []time.Duration{40 * time.Millisecond, 240 * time.Millisecond} {
		slow.delay.Store(int64(delay))
		r := NewRemote(Route{Network: []Path{slowPath, fastPath}}, Options{})
		defer r.Close()
		require.NoError(t, do(t, r, device.Read, key, make([]byte, 64<<20)))
		if paths = r.Stats().Paths; paths[1].Read > 3*paths[0].Read {
			break
		}
	}
	require.Greater(t, paths[1].Read, 3*paths[0].Read)
}

func TestSmallWorkOvertakesBulk(t *testing.T) {
	x := newTarget(t, Options{})
	p, path := x.proxied()
	p.delay.Store(int64(2 * time.Millisecond)) // the bulk read would take half a minute
	r := NewRemote(Route{Network: []Path{path}}, Options{})
	defer r.Close()
	key, bulk := x.register(make([]byte, 1<<20)), r.NewQueue()
	b, err := unix.Mmap(-1, 0, 1000<<20, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	require.NoError(t, err)
	t.Cleanup(func() { _ = unix.Munmap(b) })
	var requests []device.Request
	for i := range 1000 {
		requests = append(requests, device.Request{Key: key, Local: b[i<<20:][:1<<20]})
	}
	bulk.Post(1, requests)
	require.NoError(t, do(t, r, device.Read, key, make([]byte, 8)))
	require.Zero(t, bulk.Poll(make([]device.Completion, 1)))
	require.NoError(t, bulk.Drain(t.Context()))
}

func TestDrainConfirmsTheEndOfWrites(t *testing.T) {
	for _, transport := range []string{"tcp", "cma", "shm"} {
		x := newTarget(t, Options{NoCMA: transport == "shm"})
		r := NewRemote(x.route(transport), Options{})
		memory := make([]byte, 32<<20)
		key, q := x.register(memory), r.NewQueue()
		require.NoError(t, do(t, r, device.Write, key, []byte{0}))
		resume := x.stall()
		q.Post(1, []device.Request{{Op: device.Write, Key: key, Local: random(len(memory))}})
		time.Sleep(20 * time.Millisecond)
		time.AfterFunc(20*time.Millisecond, resume)
		require.NoError(t, q.Drain(t.Context()), transport)
		time.Sleep(40 * time.Millisecond)
		x.table.Revoke(device.Key{})
		clear(memory)
		time.Sleep(20 * time.Millisecond)
		require.NoError(t, r.Close())
		x.table.Revoke(key)
		require.True(t, bytes.Equal(make([]byte, len(memory)), memory), transport)
	}
}

func TestNetworkIsUsedWhenTheUnixSocketIsNot(t *testing.T) {
	x := newTarget(t, Options{})
	route, absent := x.route("tcp"), pathTo(&net.UnixAddr{Net: "unix", Name: t.TempDir() + "/absent"})
	route.SameHost = &absent
	r := NewRemote(route, Options{})
	defer r.Close()
	require.NoError(t, do(t, r, device.Read, x.register([]byte{1}), []byte{0}))
	require.Equal(t, "tcp", r.Caps().Name)
}

func TestNoFreeDescriptors(t *testing.T) {
	x := newTarget(t, Options{})
	route, full := x.route("tcp"), true
	dial := route.Network[0].Dial
	route.Network[0].Dial = func(ctx context.Context) (net.Conn, error) {
		if full {
			full = false
			return nil, syscall.EMFILE
		}
		return dial(ctx)
	}
	r, key := NewRemote(route, Options{}), x.register([]byte{1})
	defer r.Close()
	require.ErrorContains(t, do(t, r, device.Read, key, []byte{0}), "ulimit -n")
	require.NoError(t, do(t, r, device.Read, key, []byte{0}))
}

func TestRingReportsUnreadBytes(t *testing.T) {
	x, pipes := newTarget(t, Options{}), make(chan pipe)
	c, err := pathTo(x.listen("unix", func(c net.Conn) {
		p, _ := newRingPipe(c.(*net.UnixConn), false)
		pipes <- p
	})).Dial(t.Context())
	require.NoError(t, err)
	from, err := newRingPipe(c.(*net.UnixConn), true)
	require.NoError(t, err)
	to := <-pipes
	defer from.free()
	defer to.free()
	_, err = from.trySend([][]byte{[]byte("one wake-up")})
	require.NoError(t, err)
	from.close()
	for _, want := range []byte("one wake-up") {
		require.NoError(t, to.waitRecv(0))
		got := []byte{0}
		_, _ = to.tryRecv([][]byte{got})
		require.Equal(t, want, got[0])
	}
}

func TestPacer(t *testing.T) {
	p := pacer{rtt: 10 * time.Millisecond}
	now := time.Duration(0)
	for range 50 { // 64 KiB each millisecond, of which the lane always holds several
		now += time.Millisecond
		p.observe(64<<10, now-20*time.Millisecond, now, false)
	}
	require.InEpsilon(t, 65.536e6, p.rate(), 0.01)
	require.Equal(t, 64<<10, p.sliceBytes())
	require.InEpsilon(t, 65.536e6*0.021, p.window(), 0.01)

	p.observe(8, now, now+time.Hour, false)
	require.InEpsilon(t, 65.536e6, p.rate(), 0.01, "a small slice is no sample")

	p.local = true
	require.Equal(t, maxSliceBytes, p.sliceBytes())
	require.Equal(t, 2*maxSliceBytes, p.window())
}

func FuzzParseRequest(f *testing.F) {
	f.Add(appendRequest(nil, kindFence, 7, nil)[4:])
	f.Add(appendRequest(nil, kindPull, 0, []entry{{device.Key{ID: 1, Secret: 2}, 3, 5, 6, 4}})[4:])
	f.Fuzz(func(t *testing.T, rest []byte) {
		b := sealed(rest)
		if len(b) < requestBytes {
			return
		}
		size, err := requestSize(b)
		if err != nil || size != len(b) {
			return
		}
		r, entries, err := parseRequest(b, nil)
		if err == nil && b[5] == 0 {
			require.Equal(t, b, appendRequest(nil, r.kind, r.lane, entries))
		}
	})
}

func FuzzHelloAndReply(f *testing.F) {
	f.Add(hello{flags: flagMap, words: [4]uint64{1, 2, 3, 4}}.encode()[4:])
	f.Add(putReply(make([]byte, replyBytes), statusRange, 3)[4:])
	f.Fuzz(func(t *testing.T, rest []byte) {
		b := sealed(rest)
		if h, err := readHello(bytes.NewReader(b)); err == nil && b[7] == 0 {
			require.Equal(t, b[:helloBytes], h.encode())
		}
		if len(b) != replyBytes {
			return
		}
		if s, index, err := parseReply(b); err == nil && b[5] == 0 {
			require.Equal(t, b, putReply(make([]byte, replyBytes), s, index))
		}
	})
}

// sealed puts the right checksum in front of a message, so that the fuzzer gets past it.
func sealed(rest []byte) []byte { return append(le.AppendUint32(nil, wire.Checksum(0, rest)), rest...) }

// Without checksums the kernel is the first to touch a region that is sent, and reports a fault instead of raising it.
func TestReadOfAnInaccessibleRegionFails(t *testing.T) {
	memory, err := unix.Mmap(-1, 0, 1<<20, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANON)
	require.NoError(t, err)
	t.Cleanup(func() { _ = unix.Munmap(memory) })
	x := newTarget(t, Options{NoChecksum: true})
	r := NewRemote(x.route("tcp"), Options{})
	defer r.Close()
	require.ErrorIs(t, do(t, r, device.Read, x.register(memory), make([]byte, len(memory))), errFault)
	require.NoError(t, do(t, r, device.Read, x.register(make([]byte, 100)), make([]byte, 100)))
}

// Release 0.3.0 does not know flagPadded.
func TestRepliesArePaddedOnlyOnRequest(t *testing.T) {
	x := newTarget(t, Options{})
	read := appendRequest(nil, kindRead, 0, []entry{{key: x.register([]byte{7}), extent: 1, length: 1}})
	for flags, size := range map[uint8]int{0: replyBytes, flagPadded: paddedReplyBytes} {
		c, err := x.route("tcp").Network[0].Dial(t.Context())
		require.NoError(t, err)
		defer c.Close()
		_, err = exchange(c, hello{flags: flags})
		require.NoError(t, err)
		require.NoError(t, c.SetDeadline(time.Now().Add(time.Minute)))
		_, err = c.Write(read)
		require.NoError(t, err)
		got := make([]byte, size+1)
		_, err = io.ReadFull(c, got)
		require.NoError(t, err)
		want := make([]byte, size)
		putTime(want, timeOf(got[:size]))
		require.Equal(t, append(putReply(want, statusOK, 0), 7), got)
	}
}
