package rma

import (
	"bytes"
	"crypto/rand"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/transport/region"
)

const sharedBytes = 5<<20 + 100

func sharedMemory(t *testing.T) []byte {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has shared regions")
	}
	b, err := region.Allocate(sharedBytes, false)
	require.NoError(t, err)
	_, _ = rand.Read(b)
	return b
}

func (x *mappings) await(t *testing.T, n int) {
	t.Helper()
	require.Eventually(t, func() bool {
		x.mu.RLock()
		defer x.mu.RUnlock()
		return len(x.all) == n
	}, time.Minute, time.Millisecond)
}

// hidden runs fn while the owner's own mapping cannot be read, so that only another mapping gives its bytes.
func hidden(t *testing.T, b []byte, fn func()) {
	require.NoError(t, unix.Mprotect(b, unix.PROT_NONE))
	defer func() { require.NoError(t, unix.Mprotect(b, unix.PROT_READ|unix.PROT_WRITE)) }()
	fn()
}

func TestReadsUseAMapping(t *testing.T) {
	for _, o := range []Options{{}, {NoCMA: true}} {
		x, memory, got := newTarget(t, o), sharedMemory(t), make([]byte, sharedBytes)
		r := NewRemote(x.route("unix"), o)
		defer r.Close()
		q := r.NewQueue()
		read := func(key device.Key, offset uint64, into []byte) error {
			q.Post(1, []device.Request{{Key: key, Offset: offset, Local: into}})
			return await(t, q)
		}
		mapped := func() device.Key {
			key, err := x.table.Register(region.SpanOf(memory), device.RemoteRead)
			require.NoError(t, err)
			r.mappings.await(t, 0)
			require.NoError(t, read(key, 0, got[:1]))
			r.mappings.await(t, 1)
			return key
		}
		key := mapped()
		hidden(t, memory, func() { require.NoError(t, read(key, 0, got)) })
		require.True(t, bytes.Equal(memory, got))
		require.ErrorIs(t, read(key, 1, got), device.ErrRange)
		if requests, done := []device.Request{{Key: key, Local: got[:4096]}}, make([]device.Completion, 1); !race.Enabled {
			require.Zero(t, testing.AllocsPerRun(50, func() {
				for q.Post(1, requests); q.Poll(done) == 0; {
					runtime.Gosched()
				}
			}))
		}

		r.mappings.mu.RLock() // the reader has not noticed yet
		x.table.Revoke(key)
		require.False(t, new(leaseProbe).holds(r.mappings.all[0]))
		r.mappings.mu.RUnlock()
		require.ErrorIs(t, read(key, 0, got), device.ErrKey)

		mapped()
		r.mappings.mu.RLock()
		require.True(t, new(leaseProbe).holds(r.mappings.all[0]))
		x.end()
		require.False(t, new(leaseProbe).holds(r.mappings.all[0]), "a mapping does not outlive its owner")
		r.mappings.mu.RUnlock()
		r.mappings.await(t, 0)
		require.NoError(t, region.Free(memory))
	}
}

func TestWritesUseAMapping(t *testing.T) {
	x, memory := newTarget(t, Options{}), make([]byte, sharedBytes)
	key, r := x.register(memory), NewRemote(x.route("unix"), Options{})
	defer r.Close()
	q := r.NewQueue()
	write := func(from []byte) {
		q.Post(1, []device.Request{{Op: device.Write, Key: key, Local: from}})
		require.NoError(t, await(t, q))
	}
	for range 3 { // a new allocation usually has the address of the last one
		local := sharedMemory(t)
		write(local)
		require.True(t, bytes.Equal(memory, local))
		if r.Caps().Name != "cma" {
			t.Skip("the kernel refuses reads of other processes")
		}
		require.Eventually(t, func() bool {
			return x.server.offered.has([]entry{{source: cma.Addr(local), extent: 1, length: 1}}, r.id)
		}, time.Minute, time.Millisecond)
		x.server.offered.await(t, 1)
		hidden(t, local, func() { write(local[100:]) })
		require.True(t, bytes.Equal(memory[:sharedBytes-100], local[100:]))
		require.NoError(t, region.Free(local))
	}
	x.server.offered.await(t, 0)
}

func TestLongPulls(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has shared regions")
	}
	const size = 20<<20 + 100
	memory, err := region.Allocate(size, false)
	require.NoError(t, err)
	defer func() { _ = region.Free(memory) }()
	local := make([]byte, size)
	for _, o := range []Options{{}, {NoCMA: true}} {
		x := newTarget(t, o)
		key, err := x.table.Register(region.SpanOf(memory), device.RemoteWrite)
		require.NoError(t, err)
		r := NewRemote(x.route("unix"), o)
		defer r.Close()
		_, _ = rand.Read(local)
		q, requests := r.NewQueue(), []device.Request{{Op: device.Write, Key: key, Offset: 1, Local: local[1:]}}
		q.Post(1, requests)
		require.NoError(t, await(t, q))
		require.True(t, bytes.Equal(memory[1:], local[1:]))
		require.Equal(t, (size-1)/8, (&work{requests: requests}).longPull())
		x.table.Revoke(key)
	}

	// A target may have to stage any other request, in a buffer of maxSliceBytes.
	mappable, private := entry{key: device.Key{Secret: 1}, extent: size, length: maxLongPullBytes}, entry{extent: size, length: maxSliceBytes + 1}
	parse := func(k kind, entries ...entry) error {
		_, _, err := parseRequest(appendRequest(nil, k, 0, entries), nil)
		return err
	}
	require.NoError(t, parse(kindPull, mappable))
	require.ErrorIs(t, parse(kindWrite, mappable), errCorrupt)
	require.ErrorIs(t, parse(kindPull, mappable, mappable), errCorrupt)
	require.ErrorIs(t, parse(kindPull, private), errCorrupt)
}

func TestAnUnmappedDestinationIsAnError(t *testing.T) {
	x, memory, local := newTarget(t, Options{}), sharedMemory(t), sharedMemory(t)
	defer func() { _, _ = region.Free(memory), region.Free(local) }()
	key, err := x.table.Register(region.SpanOf(memory), device.RemoteRead)
	require.NoError(t, err)
	r := NewRemote(x.route("unix"), Options{})
	defer r.Close()
	q, requests := r.NewQueue(), []device.Request{{Key: key, Local: local}}
	q.Post(1, requests)
	require.NoError(t, await(t, q))
	if r.Caps().Name != "cma" {
		t.Skip("the kernel refuses reads of other processes")
	}
	r.mappings.await(t, 1)
	hidden(t, local, func() {
		q.Post(1, requests)
		require.ErrorIs(t, await(t, q), errFault)
	})
}
