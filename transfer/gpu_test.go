package transfer_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/transfer"
)

// toGPU is for a child process. It loads the driver after the engine has started.
func toGPU(content []byte) ([]byte, error) {
	if err := gputest.Load(); err != nil {
		return nil, err
	}
	d, err := gpu.Open(0)
	if err != nil {
		return nil, err
	}
	b, err := d.Alloc(len(content))
	if err != nil {
		return nil, err
	}
	return b, gputest.Copy(b, content)
}

func onHost(b []byte) []byte {
	if d, _ := gpu.Locate(b); d == nil {
		return b
	}
	content := make([]byte, len(b))
	if err := gputest.Copy(content, b); err != nil {
		panic(err)
	}
	return content
}

// gpuEngine returns an engine with registered memory on GPU 0.
func gpuEngine(t *testing.T, n int) (*transfer.Engine, []byte) {
	local := gputest.Alloc(t, gputest.Open(t, 0), n)
	e := open(t, transfer.Config{Name: "prefill"})
	register(t, e, local)
	return e, local
}

func TestGPUBetweenProcesses(t *testing.T) {
	long.Slow(t)
	gputest.Use(t)
	const blocks, size = 1500, 4096
	const n, lists = blocks * size, 20 * blocks
	const rounds = 6 // each is packed by one kernel
	for name, c := range map[string]struct {
		spec
		want gputest.Counters // of a write and a read, here
	}{
		"the same GPU":   {spec{}, gputest.Counters{Launches: rounds, HostBytes: lists, DeviceBytes: n}},
		"reordered GPUs": {spec{Env: map[string]string{"CUDA_VISIBLE_DEVICES": "3,0"}}, gputest.Counters{Launches: rounds, HostBytes: lists, PeerBytes: n}},
		"no CMA":         {spec{ForbidCMA: true, Env: map[string]string{"CUDA_VISIBLE_DEVICES": "3,0"}}, gputest.Counters{Launches: rounds, HostBytes: lists, PeerBytes: n}},
		"tcp":            {spec{Links: "tcp"}, gputest.Counters{HostBytes: 2 * n}},
		"a full GPU":     {spec{Env: map[string]string{"SERRY_TEST_CUDA_MEMORY": fmt.Sprint(n + 1<<20)}}, gputest.Counters{HostBytes: 2 * n}},
	} {
		t.Run(name, func(t *testing.T) {
			if c.Env["CUDA_VISIBLE_DEVICES"] != "" {
				gputest.Need(t, 4)
			}
			c.Size, c.GPU = n, true
			target := spawn(t, c.spec)
			e, local := gpuEngine(t, n)
			p, key := connect(t, e, target.addr)
			require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
			require.Equal(t, digest(random(0, n)), digest(local))
			for seed := range byte(2) {
				content, want := random(seed+1, n), make([]byte, n)
				require.NoError(t, gputest.Copy(local, content))
				var requests []transfer.Request
				for i := range blocks {
					to := i * 7919 % blocks * size
					requests = append(requests, transfer.Request{Op: transfer.Write, Key: key, Offset: uint64(to), Local: local[i*size:][:size]})
					copy(want[to:], content[i*size:][:size])
				}
				notified, before := target.begin("notified"), gputest.Counts()
				calls := gputest.CallCounts()
				require.NoError(t, p.Transfer(t.Context(), requests, transfer.BatchOptions{Notification: []byte("ready")}))
				require.True(t, seed == 0 || c.want.Launches == 0 || gputest.CallsSince(calls).All < 100, "no call is made for each block")
				require.Equal(t, "prefill ready "+digest(want)+" <nil>", notified())
				require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
				counts := gputest.Since(before)
				require.Equal(t, digest(want), digest(local))
				if c.want.Launches == 0 { // another pinned buffer may be needed at any time
					counts.Allocations = 0
				}
				require.True(t, seed == 0 || gputest.Real() || counts == c.want, "%+v", counts)
			}
		})
	}
}

func TestGPUPeerAccessOrStaging(t *testing.T) {
	gputest.Need(t, 4)
	const n = 3 << 20
	for _, c := range []struct {
		others, peerAccess, importHidden string
		hostBytes                        int // beside those that have filled the region
	}{
		{",1,2,3", "1", "0", 0},
		{",1,2,3", "0", "0", n},
		{"", "1", "0", n},
		{"", "1", "1", 0},
		{"", "0", "1", n},
	} {
		on := func(own byte) *process {
			visible := fmt.Sprint(own) + strings.Replace(c.others, fmt.Sprint(",", own), "", 1)
			env := map[string]string{"CUDA_VISIBLE_DEVICES": visible, "SERRY_TEST_CUDA_PEER": c.peerAccess, "SERRY_TEST_CUDA_IMPORT_HIDDEN": c.importHidden}
			return spawn(t, spec{Size: n, Seed: own, GPU: true, Env: env})
		}
		initiator, source, sink := on(1), on(2), on(3)
		require.Equal(t, "<nil>", initiator.ask("read "+source.addr))
		require.Equal(t, "<nil>", initiator.ask("write "+sink.addr))
		for _, p := range []*process{source, sink} {
			if !gputest.Real() {
				require.Contains(t, p.ask("counts"), fmt.Sprintf("HostBytes:%d ", n+c.hostBytes), "%+v", c)
			}
		}
		require.Equal(t, digest(random(2, n)), sink.ask("digest"))
	}
}

func TestGPUBetweenHosts(t *testing.T) {
	gputest.Use(t)
	hosts := harness.Hosts(t, 2)
	s := spec{Size: 5<<20 + 1, GPU: true, Listen: []string{"serry0"}}
	target := spawn(t, s, hosts[0].In())
	for s.Seed = 1; s.Seed <= 2; s.Seed++ {
		initiator := spawn(t, s, hosts[1].In())
		require.Equal(t, "<nil>", initiator.ask([]string{1: "write ", 2: "read "}[s.Seed]+target.addr))
		require.Equal(t, digest(random(1, s.Size)), initiator.ask("digest"))
	}
	target.kill()
	require.Contains(t, spawn(t, s, hosts[1].In()).ask("read "+target.addr), "transfer: ")
}

func TestGPUSurvivesKills(t *testing.T) {
	long.Slow(t)
	gputest.Use(t)
	const n = 4 << 20
	e, local := gpuEngine(t, n)
	for round := range 12 {
		target := spawn(t, spec{Size: n, GPU: true, Seed: byte(round), Env: map[string]string{"CUDA_VISIBLE_DEVICES": "0"}})
		p, key := connect(t, e, target.addr)
		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
		killer := time.AfterFunc(time.Duration(round)*time.Millisecond, target.kill)
		defer killer.Stop()
		var err error
		for err == nil {
			if err = p.Transfer(t.Context(), one(transfer.Op(round%2), key, local), plain); err == nil {
				require.Equal(t, digest(random(byte(round), n)), digest(local))
			}
		}
		require.ErrorIs(t, err, transfer.ErrPeerLost)
		require.NoError(t, gputest.Copy(local, random(0, n)), "the survivor's context")
	}
}

func TestGPULegacyIPCIsOptIn(t *testing.T) {
	gputest.Use(t)
	const n = 1 << 20
	for _, both := range [][2]string{{"on", "on"}, {"on", "off"}, {"off", "on"}} {
		on := func(value string, seed byte) *process {
			return spawn(t, spec{Size: n, Seed: seed, GPU: true, Env: map[string]string{"SERRY_CUDA_LEGACY_IPC": value}})
		}
		reader, owner := on(both[0], 1), on(both[1], 2)
		require.Equal(t, "<nil>", reader.ask("read "+owner.addr))
		staged := map[bool]int{false: n}[both[0] == both[1]]
		if !gputest.Real() {
			require.Contains(t, owner.ask("counts"), fmt.Sprintf("DeviceBytes:%d ", staged), both)
		}
		require.Equal(t, digest(random(2, n)), reader.ask("digest"))
	}
}

func TestGPUStreams(t *testing.T) {
	gputest.Use(t)
	const n = 100_000
	d := gputest.Open(t, 0)
	source, stream := gputest.Upload(t, d, random(1, n)), gputest.NewStream(t, d)
	e, local := gpuEngine(t, n)
	target := spawn(t, spec{Size: n, GPU: true})
	p, key := connect(t, e, target.addr)
	write, onStream := one(transfer.Write, key, local), transfer.BatchOptions{Stream: stream.Handle()}

	require.NoError(t, stream.Copy(local, source))
	require.NoError(t, p.Transfer(gpu.WithStream(t.Context(), stream.Handle()), write, plain))
	require.Equal(t, digest(random(1, n)), target.ask("digest"))
	require.NoError(t, d.Stream(0).Copy(local, gputest.Upload(t, d, make([]byte, n))))
	require.NoError(t, p.Transfer(t.Context(), write, transfer.BatchOptions{Stream: transfer.DefaultStream}))
	require.Equal(t, digest(make([]byte, n)), target.ask("digest"))

	release := gputest.Hold(t, stream)
	require.NoError(t, stream.Copy(local, source))
	batch, err := p.Submit(write, onStream)
	require.NoError(t, err)
	err = p.Transfer(t.Context(), write, transfer.BatchOptions{Stream: stream.Handle(), Timeout: 20 * time.Millisecond})
	canceled, cancel := context.WithTimeout(t.Context(), 5*time.Millisecond)
	defer cancel()
	ended := p.Transfer(canceled, write, onStream)
	done, _ := batch.Poll()
	release()
	require.ErrorIs(t, err, transfer.ErrTimeout)
	require.ErrorContains(t, err, "CUDA stream")
	require.ErrorIs(t, ended, context.DeadlineExceeded)
	require.False(t, done)
	require.NoError(t, batch.Wait(t.Context()))
	require.Equal(t, digest(random(1, n)), target.ask("digest"))

	gputest.Capture(t, stream, func() { require.ErrorIs(t, p.Transfer(t.Context(), write, onStream), gpu.ErrCapture) })
	onStream.UnregisteredLocal = true
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Write, key, make([]byte, 1)), onStream), transfer.ErrInvalid)
}

func TestGPUBadInput(t *testing.T) {
	gputest.Need(t, 2)
	d := gputest.Fresh(t, 1)
	b, segment := gputest.Alloc(t, d, 4096), gputest.Expandable(t, gputest.Open(t, 1), 1)
	e := open(t, transfer.Config{})
	for location, want := range map[string]string{"cuda:0": "the memory is on GPU 1", "cpu:0": "the memory is on GPU 1", "hip:1": "want cpu:N, cuda:N"} {
		_, err := e.Register(b, transfer.RegionOptions{Location: location})
		require.ErrorIs(t, err, transfer.ErrInvalid)
		require.ErrorContains(t, err, want)
	}
	_, err := e.Register(make([]byte, 1), transfer.RegionOptions{Location: "cuda:1"})
	require.ErrorContains(t, err, "it is host memory")
	_, err = e.Register(segment[:cap(segment)], transfer.RegionOptions{})
	require.ErrorContains(t, err, "exceed their allocation")
	_, err = e.Register(b, transfer.RegionOptions{Location: "cuda:1"})
	require.NoError(t, err)

	target := spawn(t, spec{Size: 4 << 20, GPU: true})
	p, key := connect(t, e, target.addr)
	loose := transfer.BatchOptions{UnregisteredLocal: true}
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Read, key, segment[:cap(segment)]), loose), transfer.ErrRange)
	if !gputest.Real() {
		gputest.Poison(d)
		require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Read, key, b), plain), gpu.ErrSticky)
	}
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, segment), loose))
	require.Equal(t, digest(random(0, len(segment))), digest(segment))
}

// Loading kernels waits for the whole GPU, so Register does it, and a transfer never does.
func TestGPUTransfersDoNotWaitForOtherStreams(t *testing.T) {
	gputest.Simulated(t)
	const blocks, size = 8, 4096
	p, key := connect(t, open(t, transfer.Config{Name: "decode"}), spawn(t, spec{Size: blocks * size, GPU: true}).addr)
	for _, registered := range []bool{false, true} {
		d := gputest.Fresh(t, 0)
		local := gputest.Alloc(t, d, 2*blocks*size)
		if registered {
			register(t, open(t, transfer.Config{Name: "prefill"}), local)
		}
		var requests []transfer.Request
		for i := range blocks {
			requests = append(requests, transfer.Request{Op: transfer.Read, Key: key, Offset: uint64(i * size), Local: local[2*i*size:][:size]})
		}
		before := gputest.Counts()
		require.NoError(t, p.Transfer(t.Context(), requests, transfer.BatchOptions{UnregisteredLocal: true}))
		used := gputest.Since(before)
		require.Zero(t, used.Syncs)
		require.Equal(t, registered, used.Launches > 0, "registered memory has the kernels")
	}
}
