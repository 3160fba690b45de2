package rma

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/region"
)

// Each case is a transport, the initiator's memory and the target's.
func TestGPUConformance(t *testing.T) {
	long.Slow(t)
	names := []string{"cma tensor tensor", "shm tensor shared", "tcp tensor tensor", "rdma tensor tensor"}
	if long.Enabled || gputest.Real() {
		names = append(names, "cma tensor shared", "cma tensor host", "cma host tensor", "tls tensor tensor", "local tensor tensor", "pinned tensor tensor")
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			words := strings.Fields(name)
			devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
				memory := newGPUMemory(t)
				target := memory.place(gpuTarget(t, words[0]), words[1], words[2])
				target.Allocates = target.Allocates || words[2] == "shared" // each revocation costs a connection
				return target
			})
		})
	}
}

func gpuTarget(t *testing.T, transport string) devicetest.Target {
	switch transport {
	case "local":
		table := region.NewTable()
		return devicetest.Target{Registry: table, Remote: NewLocal(table)}
	case "rdma", "pinned":
		gputest.Simulated(t)
		c := newCluster(t, railOptions{})
		c.network.GPU = new(gpuDirect).register
		for _, a := range c.here {
			a.Set(rdmatest.State{Rate: 2e9})
		}
		target := c.conformance(transport == "pinned")
		target.Stall, target.Allocates = c.network.Hold, true // registering GPU memory allocates
		return target
	case "shm":
		t.Setenv("SERRY_CUDA_PEER_ACCESS", "off")
	}
	x := newTarget(t, Options{NoCMA: transport == "shm"})
	return devicetest.Target{Registry: x.table, Remote: NewRemote(x.route(transport), Options{}), Stall: x.stall, Cut: x.cut, Gone: x.end,
		Allocates: transport == "tls"}
}

func TestGPUPeerCopies(t *testing.T) {
	gputest.Simulated(t)
	const n = 10 << 20
	p, here, there := newOneHost(t, "cma"), gputest.Open(t, 0), gputest.Open(t, 1)
	local := p.memory.tensor(here, make([]byte, n))
	for kind, memory := range map[string][]byte{
		"shared": p.memory.shared(there, make([]byte, n)), "tensor": p.memory.tensor(there, make([]byte, n)),
		"expandable": gputest.Expandable(t, there, 6)[100:][:n],
	} {
		key := p.register(memory)
		exchangeGPU(p.memory, p.remote, key, local, memory)
		read, write := exchangeGPU(p.memory, p.remote, key, local, memory)
		require.Equal(t, gputest.Counters{DeviceBytes: n, PeerBytes: n}, write, kind)
		if kind == "shared" {
			require.Equal(t, gputest.Counters{PeerBytes: n}, read)
			resume := p.stall()
			require.NoError(t, do(t, p.remote, device.Read, key, local), "a read in place needs nothing of the target")
			resume()
		} else {
			require.Equal(t, write, read, kind)
		}
		q, done := p.remote.NewQueue(), make([]device.Completion, 1)
		requests := []device.Request{{Key: key, Local: local[:100]}, {Op: device.Write, Key: key, Offset: 100, Local: local[100:200]}}
		allocations := testing.AllocsPerRun(20, func() {
			for q.Post(1, requests); q.Poll(done) == 0; {
				time.Sleep(10 * time.Microsecond)
			}
		})
		require.NoError(t, done[0].Err)
		require.True(t, allocations == 0 || race.Enabled, "%v allocations with %s memory", allocations, kind)
	}
}

func TestGPUSmallBlocksShareRoundTrips(t *testing.T) {
	const blocks, size = 2048, 512
	p := newOneHost(t, "cma")
	content := random(2 * blocks * size)
	local, memory := p.memory.tensor(gputest.Open(t, 0), content), p.memory.tensor(gputest.Open(t, 1), make([]byte, len(content)))
	key, want := p.register(memory), make([]byte, len(content))
	var requests []device.Request
	for i := range blocks {
		from, to := 2*i*size, 2*(blocks-1-i)*size
		requests = append(requests, device.Request{Op: device.Write, Key: key, Offset: uint64(to), Local: local[from:][:size]})
		copy(want[to:], content[from:][:size])
	}
	q := p.remote.NewQueue()
	q.Post(1, requests)
	require.NoError(t, await(t, q))
	require.True(t, bytes.Equal(want, gputest.Download(t, memory)))
	p.remote.mu.Lock()
	defer p.remote.mu.Unlock()
	require.LessOrEqual(t, int(p.remote.pool.peerLane().steps.Load()), blocks/maxEntries+2)
}

func TestGPUMixedPost(t *testing.T) {
	p, content := newOneHost(t, "cma"), random(3<<20)
	var requests []device.Request
	for _, memory := range [][]byte{content, p.memory.shared(gputest.Open(t, 1), content), p.memory.tensor(gputest.Open(t, 2), content)} {
		for _, d := range []*gpu.Device{nil, gputest.Open(t, 0), gputest.Open(t, 3)} {
			for _, n := range []int{7, len(content)} {
				local := make([]byte, n)
				if d != nil {
					local = p.memory.tensor(d, local)
				}
				requests = append(requests, device.Request{Key: p.register(memory), Local: local})
			}
		}
	}
	q := p.remote.NewQueue()
	q.Post(1, requests)
	require.NoError(t, await(t, q))
	for i, r := range requests {
		got := make([]byte, len(r.Local))
		p.memory.copy(got, r.Local)
		require.True(t, bytes.Equal(content[:len(got)], got), "request %d", i)
	}
}

// Both ends are in this process, so the counts are those of both together.
func TestGPUScatteredBlocksTakeFewDriverCalls(t *testing.T) {
	gputest.Simulated(t)
	const blocks, size = 4096, 1024
	p, content := newOneHost(t, "cma"), random(blocks*size)
	local, memory := p.memory.tensor(gputest.Open(t, 0), content), p.memory.tensor(gputest.Open(t, 1), make([]byte, len(content)))
	p.register(local) // registering memory loads the kernels on its GPU
	key, want := p.register(memory), make([]byte, len(content))
	requests := make([]device.Request, blocks)
	for i := range requests {
		from, to := i*13%blocks*size, i*7919%blocks*size
		requests[i] = device.Request{Key: key, Offset: uint64(to), Local: local[from:][:size]}
		copy(want[to:], content[from:][:size])
	}
	q := p.remote.NewQueue()
	move := func(op device.Op) int64 {
		for i := range requests {
			requests[i].Op = op
		}
		before := gputest.CallCounts()
		q.Post(1, requests)
		require.NoError(t, await(t, q))
		return gputest.CallsSince(before).All
	}
	move(device.Write)
	require.True(t, bytes.Equal(want, gputest.Download(t, memory)))
	p.memory.copy(local, make([]byte, len(local)))
	move(device.Read)
	require.True(t, bytes.Equal(content, gputest.Download(t, local)))
	require.LessOrEqual(t, move(device.Write), int64(500))
	require.LessOrEqual(t, move(device.Read), int64(500))
}

func TestGPUBlocksOfManySizes(t *testing.T) {
	for _, peerAccess := range []string{"on", "off"} {
		t.Setenv("SERRY_CUDA_PEER_ACCESS", peerAccess)
		p, content := newOneHost(t, "cma"), random(2<<20)
		for _, place := range []func(*gpu.Device, []byte) []byte{p.memory.tensor, p.memory.shared} {
			local, key := p.memory.tensor(gputest.Open(t, 0), make([]byte, len(content))), p.register(place(gputest.Open(t, 1), content))
			var requests []device.Request
			for at, i := 0, 0; at < len(content); i++ {
				n := min([]int{1024, 48, 1024, 7, 9, 16 * i}[i%6], len(content)-at)
				requests = append(requests, device.Request{Key: key, Offset: uint64(at), Local: local[at:][:n]})
				at += n
			}
			require.Greater(t, len(requests), 2*maxEntries)
			q := p.remote.NewQueue()
			q.Post(1, requests)
			require.NoError(t, await(t, q))
			require.True(t, bytes.Equal(content, gputest.Download(t, local)))
		}
	}
}

func TestGPUMappingsOutlastTheirKeys(t *testing.T) {
	gputest.Simulated(t)
	p, here := newOneHost(t, "cma"), gputest.Open(t, 0)
	chunk, err := gputest.Open(t, 1).Create(1)
	require.NoError(t, err)
	defer chunk.Close()
	local, before := p.memory.tensor(here, make([]byte, 100)), gputest.CallCounts()
	first, second := p.register(chunk.Bytes), p.register(chunk.Bytes)
	read := device.Request{Key: first, Local: local}
	_, view := p.remote.ViewGPU(here, &read)
	require.Nil(t, view, "nothing is mapped yet")
	require.NoError(t, do(t, p.remote, device.Read, first, local))
	require.NoError(t, do(t, p.remote, device.Read, second, local))
	_, view = p.remote.ViewGPU(here, &device.Request{Key: first, Offset: uint64(len(chunk.Bytes)) - 99, Local: local})
	require.Nil(t, view, "it exceeds the region")
	_, view = p.remote.ViewGPU(here, &read)
	require.True(t, view.Release(100))

	mapping, view := p.remote.ViewGPU(here, &read)
	p.table.Revoke(first)
	require.False(t, view.Release(100), "the key was revoked during the copy")
	require.ErrorIs(t, do(t, p.remote, device.Read, first, local), device.ErrKey)
	require.NoError(t, do(t, p.remote, device.Read, second, local))
	require.EqualValues(t, 1, gputest.CallsSince(before).Imports)
	require.NotNil(t, gputest.Backing(mapping))

	p.table.Revoke(second)
	chunk.Close()
	require.Eventually(t, func() bool { return gputest.Backing(mapping) == nil }, time.Minute, time.Millisecond, "the owner has freed it")
}

func TestGPUsWithoutPeerAccessPreferARail(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_PEER", "0")
	const n = 3<<20 + 5
	here, there, m := gputest.Fresh(t, 0), gputest.Fresh(t, 1), newGPUMemory(t)
	x := newCluster(t, railOptions{route: func(x *target) Route {
		route := x.route("cma")
		route.Network = x.route("tcp").Network
		return route
	}})
	x.network.GPU = new(gpuDirect).register
	local, memory := m.tensor(here, make([]byte, n)), m.tensor(there, make([]byte, n))
	key := x.register(memory)
	read, write := exchangeGPU(m, x.remote, key, local, memory)
	_, others := x.carried()
	require.Equal(t, [3]int64{}, [3]int64{read.HostBytes, write.HostBytes, int64(others)})
	for _, a := range x.here {
		a.Set(rdmatest.State{Cut: true})
	}
	read, _ = exchangeGPU(m, x.remote, key, local, memory)
	require.EqualValues(t, 2*n, read.HostBytes, "without a rail, the host is left")
}

func TestGPUFallsBackToTheHost(t *testing.T) {
	gputest.Simulated(t)
	for name, prepare := range map[string]func(t *testing.T){
		"no peer access": func(t *testing.T) { t.Setenv("SERRY_TEST_CUDA_PEER", "0") },
		"no sharing":     func(t *testing.T) { t.Setenv("SERRY_TEST_CUDA_VMM", "0") },
		"out of memory":  func(t *testing.T) { gputest.Fail(t, "cuMemCreate", gputest.OutOfMemory, 0) },
		"import fails":   func(t *testing.T) { gputest.Fail(t, "cuMemImportFromShareableHandle", gputest.InvalidValue, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			const n = 3<<20 + 5
			prepare(t)
			here, there := gputest.Fresh(t, 0), gputest.Fresh(t, 1)
			p := newOneHost(t, "cma")
			local, memory := p.memory.tensor(here, make([]byte, n)), p.memory.tensor(there, make([]byte, n))
			read, write := exchangeGPU(p.memory, p.remote, p.register(memory), local, memory)
			require.Equal(t, [4]int64{2 * n, 2 * n, 0, 0}, [4]int64{read.HostBytes, write.HostBytes, read.PeerBytes, write.PeerBytes})
		})
	}
}

func TestGPUStickyErrorStaysOnItsSide(t *testing.T) {
	gputest.Simulated(t)
	for _, transport := range []string{"cma", "tcp", "tls"} {
		here, there := gputest.Fresh(t, 0), gputest.Fresh(t, 1)
		p := newOneHost(t, transport)
		local, memory := p.memory.tensor(here, make([]byte, 100)), p.memory.tensor(there, make([]byte, 100))
		key, healthy := p.register(memory), p.register(p.memory.tensor(gputest.Open(t, 2), random(100)))
		exchangeGPU(p.memory, p.remote, key, local, memory)
		gputest.Poison(there)
		for _, op := range []device.Op{device.Read, device.Write} {
			err := do(t, p.remote, op, key, local)
			require.ErrorIs(t, err, gpu.ErrPeerCopy, transport)
			require.NotErrorIs(t, err, gpu.ErrSticky)
			require.NoError(t, do(t, p.remote, op, healthy, local))
		}
		gputest.Poison(here)
		for _, op := range []device.Op{device.Read, device.Write} {
			require.ErrorIs(t, do(t, p.remote, op, healthy, local), gpu.ErrSticky, transport)
			require.NoError(t, do(t, p.remote, op, healthy, make([]byte, 100)))
		}
	}
}

func TestGPUDirect(t *testing.T) {
	gputest.Simulated(t)
	const n = 3<<20 + 5
	for _, c := range []struct {
		name, variable      string
		noPeermem, noDMABuf bool
		want                string
	}{
		{"by default", "", false, false, "peermem"}, {"asked for DMA-BUF", "0", false, false, "dmabuf"},
		{"without peermem", "1", true, false, "dmabuf"}, {"without DMA-BUF", "0", false, true, "peermem"},
		{"without either", "", true, true, "tcp"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Setenv("WITH_NVIDIA_PEERMEM", c.variable)
			m, kernel := newGPUMemory(t), &gpuDirect{noPeermem: c.noPeermem, noDMABuf: c.noDMABuf}
			x := newCluster(t, railOptions{})
			x.network.GPU = kernel.register
			local, memory := m.tensor(gputest.Open(t, 0), make([]byte, n)), m.tensor(gputest.Open(t, 1), make([]byte, n))
			key := x.register(memory)
			read, write := exchangeGPU(m, x.remote, key, local, memory)
			_, tcp := x.carried()
			require.Equal(t, [3]bool{c.want == "peermem", c.want == "dmabuf", c.want == "tcp"},
				[3]bool{kernel.byPeermem.Load() > 0, kernel.byDMABuf.Load() > 0, tcp > 0})
			if c.want == "tcp" {
				require.Regexp(t, "through nvidia-peermem: bad address; through DMA-BUF: operation not supported", x.log.String())
				return
			}
			require.Equal(t, [4]int64{0, 0, n, n}, [4]int64{read.HostBytes, write.HostBytes, read.DeviceBytes, write.DeviceBytes})
			x.pin(local)
			read, write = exchangeGPU(m, x.remote, key, local, memory)
			require.NotZero(t, read.Flushes, "a read completes after a flush here")
			require.NotZero(t, write.Flushes, "a write completes after a flush there")
			require.Equal(t, gputest.Counters{Flushes: read.Flushes}, read)
			require.Equal(t, gputest.Counters{Flushes: write.Flushes}, write)
		})
	}
}

func TestGPUDirectNeedsAFlush(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_FLUSH", "0")
	const n = 1 << 20
	d := gputest.Fresh(t, 0)
	m := newGPUMemory(t)
	x := newCluster(t, railOptions{})
	x.network.GPU = new(gpuDirect).register
	local, memory := m.tensor(d, make([]byte, n)), make([]byte, n)
	x.pin(local)
	read, write := exchangeGPU(m, x.remote, x.register(memory), local, memory)
	_, tcp := x.carried()
	require.Equal(t, [3]int64{n, 0, 0}, [3]int64{read.HostBytes, write.HostBytes, int64(tcp)}, "only what enters the GPU is staged")
}

func TestGPUPoolMemoryIsPinned(t *testing.T) {
	gputest.Simulated(t)
	block, err := gputest.Open(t, 0).Create(1)
	require.NoError(t, err)
	t.Cleanup(block.Close)
	m := newGPUMemory(t)
	x := newCluster(t, railOptions{})
	x.network.GPU = new(gpuDirect).register
	_, err = x.local.Register(device.Span{Bytes: block.Bytes}, device.RemoteRead)
	require.NoError(t, err)
	memory := make([]byte, 1<<20)
	read, _ := exchangeGPU(m, x.remote, x.register(memory), block.Bytes[:len(memory)], memory)
	require.Equal(t, gputest.Counters{Flushes: read.Flushes}, read)
}

func TestGPUDirectUsesTheNearestPortsOfBothSides(t *testing.T) {
	gputest.Simulated(t)
	const n = 2 << 20
	m, network := newGPUMemory(t), &rdmatest.Network{Timeout: 20 * time.Millisecond, GPU: new(gpuDirect).register}
	var here, there []*rdmatest.Adapter
	for _, name := range []string{"mlx5_0", "mlx5_1", "mlx5_2"} {
		port := rdma.Port{Device: name, Number: 1, Fabric: rdma.InfiniBand}
		here, there = append(here, network.NewAdapter(port)), append(there, network.NewAdapter(port))
	}
	p := newRailPair(t, asAdapters(here), asAdapters(there), railOptions{
		prefer: func([]byte) uint64 { return 0b001 }, preferThere: func([]byte) uint64 { return 0b100 },
	})
	local, memory := m.tensor(gputest.Open(t, 0), make([]byte, n)), m.tensor(gputest.Open(t, 1), make([]byte, n))
	key := p.register(memory)
	require.NoError(t, p.server.options.Rails.Pin(key, true))
	used := func() (names []string) {
		before := p.remote.Stats().Paths
		exchangeGPU(m, p.remote, key, local, memory)
		for i, x := range p.remote.Stats().Paths {
			if x.Read > 0 && (i >= len(before) || x.Read > before[i].Read) {
				names = append(names, x.Name)
			}
		}
		return names
	}
	require.Equal(t, []string{"mlx5_0 -> mlx5_2"}, used())
	there[2].Set(rdmatest.State{Cut: true})
	require.Equal(t, []string{"mlx5_0 -> mlx5_0"}, used())
}

func FuzzPeerMessages(f *testing.F) {
	var about, entries codec.Encoder
	(&description{placement: shared, size: 5, offset: 1, total: 6}).append(&about)
	appendPeerEntries(&entries, []entry{{key: device.Key{ID: 1, Secret: 2}, extent: 9, length: 4}})
	f.Add([]byte(about))
	f.Add([]byte(entries))
	f.Fuzz(func(t *testing.T, b []byte) {
		var again codec.Encoder
		if x, err := parseDescription(&codec.Decoder{Rest: b}); err == nil {
			x.append(&again)
			require.True(t, x.placement < shared || x.offset+x.size <= x.total)
		} else if list, n, err := parsePeerEntries(&codec.Decoder{Rest: b}, nil); err == nil {
			appendPeerEntries(&again, list)
			require.True(t, len(list) > 0 && len(list) <= maxEntries && n <= outboxBytes)
		} else {
			return
		}
		require.Equal(t, b, []byte(again))
	})
}
