package devicetest

import (
	"bytes"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/race"
)

// Target is what RunQueues tests: the Registry of one process, another process's Remote for it, and hooks for injecting faults.
type Target struct {
	Registry device.Registry
	Remote   device.Remote

	Step  func()                     // lets a little time pass; the default is a short sleep
	Stall func() (resume func())     // pauses the target's process or the network; nil if that is not possible
	Cut   func()                     // breaks the connections while both ends stay alive; nil if there are none
	Gone  func()                     // simulates the death of the target's process; nil if that is not possible
	Share func(size int) device.Span // returns memory that Remote.Map can map; nil if Map is unsupported

	// These hooks support memory that the CPU cannot access, such as a GPU's. Region allocates memory at the target and Local at the
	// initiator, initialized with content. If either is nil, host memory is used there. Copy copies between any two kinds of memory.
	Region, Local func(content []byte) []byte
	Copy          func(dst, src []byte)

	Allocates bool // skips the check that the transport does not allocate
}

// RunQueues runs the suite for one-sided access: the contracts of device.Registry, Remote and Queue. open makes a new Target for
// each test and leaves its clean-up to t.
func RunQueues(t *testing.T, open func(t *testing.T) Target) {
	for _, test := range []struct {
		name string
		run  func(*access)
	}{
		{"Sizes", (*access).sizes},
		{"Scatter", (*access).scatter},
		{"ManyPosts", (*access).manyPosts},
		{"Refusals", (*access).refusals},
		{"Arm", (*access).arm},
		{"NothingLandsAfterRevoke", (*access).revokeDuringWrite},
		{"NoBytesOfTheNextOwner", (*access).revokeDuringRead},
		{"NothingTouchedAfterDrain", (*access).drain},
		{"Stalled", (*access).stalled},
		{"Cut", (*access).cut},
		{"Gone", (*access).gone},
		{"Close", (*access).close},
		{"Map", (*access).mapping},
		{"NoAllocation", (*access).noAllocation},
	} {
		t.Run(test.name, func(t *testing.T) {
			a := &access{T: t, Target: open(t)}
			if a.Step == nil {
				a.Step = func() { time.Sleep(100 * time.Microsecond) }
			}
			for _, place := range []*func([]byte) []byte{&a.Region, &a.Local} {
				if *place == nil {
					*place = func(b []byte) []byte { return b }
				}
			}
			defer a.Remote.Close()
			a.queue = a.Remote.NewQueue()
			test.run(a)
		})
	}
}

// access is the state of one test of RunQueues.
type access struct {
	*testing.T
	Target
	queue device.Queue
	seed  byte
}

const bulkBytes = 6<<20 + 13

func (a *access) random(n int) []byte {
	a.seed++
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{a.seed}).Read(b)
	return b
}

func (a *access) register(b []byte) device.Key {
	key, err := a.Registry.Register(device.Span{Bytes: b}, device.RemoteRead|device.RemoteWrite)
	require.NoError(a, err)
	return key
}

func (a *access) until(what string, done func() bool) {
	a.Helper()
	for deadline := time.Now().Add(limit); !done(); a.Step() {
		require.True(a, time.Now().Before(deadline), "timed out waiting for %s", what)
	}
}

func (a *access) next() device.Completion {
	a.Helper()
	var done [1]device.Completion
	a.until("a completion", func() bool { return a.queue.Poll(done[:]) == 1 })
	return done[0]
}

func (a *access) do(requests ...device.Request) error {
	a.Helper()
	a.queue.Post(7, requests)
	c := a.next()
	require.EqualValues(a, 7, c.ID)
	return c.Err
}

func (a *access) pass(steps int) {
	for range steps {
		a.Step()
	}
}

// content returns the bytes of memory, copied to the host if necessary.
func (a *access) content(memory []byte) []byte {
	if a.Copy == nil {
		return memory
	}
	b := make([]byte, len(memory))
	a.Copy(b, memory)
	return b
}

// fill sets every byte of host or device memory to value.
func (a *access) fill(memory []byte, value byte) {
	if b := bytes.Repeat([]byte{value}, len(memory)); a.Copy == nil {
		copy(memory, b)
	} else {
		a.Copy(memory, b)
	}
}

func (a *access) same(want, got []byte, what string) {
	a.Helper()
	require.True(a, bytes.Equal(a.content(want), a.content(got)), "%s: the %d bytes differ", what, len(want))
}

func read(key device.Key, offset uint64, b []byte) device.Request {
	return device.Request{Op: device.Read, Key: key, Offset: offset, Local: b}
}

func write(key device.Key, offset uint64, b []byte) device.Request {
	return device.Request{Op: device.Write, Key: key, Offset: offset, Local: b}
}

// drainNow drains the queue without waiting for the peer.
func (a *access) drainNow() error {
	ctx, cancel := context.WithCancel(a.Context())
	cancel()
	return a.queue.Drain(ctx)
}

func (a *access) sizes() {
	require.NoError(a, a.do())
	for _, n := range []int{0, 1, 4096, 12 << 10, 64 << 10, 64<<10 + 1, 256 << 10, 1<<20 + 1, bulkBytes} {
		memory, data, back := a.Region(make([]byte, n+2)), a.Local(a.random(n)), a.Local(make([]byte, n))
		key := a.register(memory)
		require.NoError(a, a.do(write(key, 1, data)), n)
		a.Registry.Revoke(key)
		a.same(append(append([]byte{0}, a.content(data)...), 0), memory, "written")
		require.NoError(a, a.do(read(a.register(memory), 1, back)), n)
		a.same(data, back, "read")
	}
}

// scatter mixes directions, keys and lengths in one Post.
func (a *access) scatter() {
	const pieces, stride = 3000, 700
	source, sink, local := a.random(pieces*stride), make([]byte, pieces*stride), a.random(pieces*stride)
	wantSink, wantLocal := bytes.Clone(sink), bytes.Clone(local)
	out := bytes.Clone(local)
	sink, local = a.Region(sink), a.Local(local)
	sourceKey, sinkKey := a.register(a.Region(source)), a.register(sink)
	var requests []device.Request
	for i, rng := 0, rand.New(rand.NewPCG(1, 2)); i < pieces; i++ {
		at, far, n := i*stride, (pieces-1-i)*stride, rng.IntN(stride+1)*min(i%7, 1)
		if i/400%2 == 0 || i > 2900 && i%2 == 0 {
			requests = append(requests, read(sourceKey, uint64(far), local[at:at+n]))
			copy(wantLocal[at:at+n], source[far:])
		} else {
			requests = append(requests, write(sinkKey, uint64(far), local[at:at+n]))
			copy(wantSink[far:far+n], out[at:])
		}
	}
	require.NoError(a, a.do(requests...))
	a.Registry.Revoke(sinkKey)
	a.same(wantLocal, local, "local")
	a.same(wantSink, sink, "remote")
}

func (a *access) manyPosts() {
	const posts, size = 200, 40_000
	memory, got := a.Region(a.random(posts*size)), a.Local(make([]byte, posts*size))
	key := a.register(memory)
	for i := range uint64(posts) {
		a.queue.Post(i, []device.Request{read(key, i*size, got[i*size:][:size])})
	}
	seen := map[uint64]bool{}
	for range posts {
		c := a.next()
		require.NoError(a, c.Err)
		require.False(a, seen[c.ID], "completion %d came twice", c.ID)
		seen[c.ID] = true
		a.same(memory[c.ID*size:][:size], got[c.ID*size:][:size], "read")
	}
	require.Zero(a, a.queue.Poll(make([]device.Completion, 1)))
}

func (a *access) refusals() {
	memory := a.Region(a.random(3 << 20))
	before, size := bytes.Clone(a.content(memory)), uint64(len(memory))
	revoked := a.register(memory)
	a.Registry.Revoke(revoked)
	key := a.register(memory)
	readOnly, err := a.Registry.Register(device.Span{Bytes: memory}, device.RemoteRead)
	require.NoError(a, err)
	writeOnly, err := a.Registry.Register(device.Span{Bytes: memory}, device.RemoteWrite)
	require.NoError(a, err)
	for _, op := range []func(device.Key, uint64, []byte) device.Request{read, write} {
		b := a.Local(make([]byte, 2<<20))
		require.ErrorIs(a, a.do(op(revoked, 0, b)), device.ErrKey)
		require.ErrorIs(a, a.do(op(device.Key{}, 0, b[:1])), device.ErrKey)
		require.ErrorIs(a, a.do(op(device.Key{ID: key.ID, Secret: key.Secret + 1}, 0, b[:1])), device.ErrKey)
		require.ErrorIs(a, a.do(op(key, size, b[:1])), device.ErrRange)
		require.ErrorIs(a, a.do(op(key, size-uint64(len(b))+1, b)), device.ErrRange)
		require.ErrorIs(a, a.do(op(key, math.MaxUint64-100, b)), device.ErrRange)
		a.same(make([]byte, len(b)), b, "local memory after refusals")
	}
	require.ErrorIs(a, a.do(write(readOnly, 0, a.Local([]byte{1}))), device.ErrAccess)
	require.ErrorIs(a, a.do(read(writeOnly, 0, a.Local([]byte{1}))), device.ErrAccess)
	got := a.Local(make([]byte, size))
	require.NoError(a, a.do(read(key, 0, got)))
	a.same(before, got, "the region after refusals")
}

func (a *access) arm() {
	key := a.register(a.Region(a.random(1 << 20)))
	var woken atomic.Int32
	wake := func() { woken.Add(1) }
	for i, n := range []int{8, 1 << 20, 8, 8} {
		a.queue.Post(1, []device.Request{read(key, 0, a.Local(make([]byte, n)))})
		a.queue.Arm(wake)
		a.until("a wake-up", func() bool { return int(woken.Load()) == 2*i+1 })
		a.queue.Arm(wake)
		require.EqualValues(a, 2*i+2, woken.Load(), "Arm wakes at once if there is a completion")
		require.Equal(a, 1, a.queue.Poll(make([]device.Completion, 2)))
	}
	require.NoError(a, a.do(read(key, 0, make([]byte, 8))))
	require.EqualValues(a, 8, woken.Load(), "each Arm wakes once")
}

func (a *access) revokeDuringWrite() {
	memory, data := a.Region(make([]byte, bulkBytes)), a.Local(a.random(bulkBytes))
	for steps := range 6 {
		key := a.register(memory)
		a.queue.Post(1, []device.Request{write(key, 0, data)})
		a.pass(steps * steps)
		a.Registry.Revoke(key)
		complete := bytes.Equal(a.content(memory), a.content(data))
		a.fill(memory, 0)
		if err := a.next().Err; !complete || err != nil {
			require.ErrorIs(a, err, device.ErrKey)
		}
		a.pass(3)
		a.same(make([]byte, len(memory)), memory, "after Revoke")
	}
}

// scribble overwrites memory with the value 2. For speed, it writes only every 512th byte of host memory.
func (a *access) scribble(memory []byte) {
	if a.Copy != nil {
		a.fill(memory, 2)
		return
	}
	for i := 0; i < len(memory); i += 512 {
		memory[i] = 2
	}
}

func (a *access) revokeDuringRead() {
	memory, mine := a.Region(make([]byte, bulkBytes)), bytes.Repeat([]byte{1}, bulkBytes)
	for steps := range 6 {
		a.fill(memory, 1)
		key, got := a.register(memory), a.Local(make([]byte, bulkBytes))
		a.queue.Post(1, []device.Request{read(key, 0, got)})
		a.pass(steps * steps)
		a.Registry.Revoke(key)
		a.scribble(memory)
		a.register(memory)
		if err := a.next().Err; err != nil {
			require.ErrorIs(a, err, device.ErrKey)
		} else {
			a.same(mine, got, "a successful read")
		}
		require.Equal(a, -1, bytes.IndexByte(a.content(got), 2))
	}
}

func (a *access) drain() {
	source, sink := a.Region(a.random(bulkBytes)), a.Region(make([]byte, bulkBytes))
	sourceKey := a.register(source)
	for steps := range 6 {
		sinkKey := a.register(sink)
		in, out := a.Local(make([]byte, bulkBytes)), a.Local(bytes.Repeat([]byte{1}, bulkBytes))
		other, otherIn := a.Remote.NewQueue(), a.Local(make([]byte, bulkBytes))
		other.Post(3, []device.Request{read(sourceKey, 0, otherIn)})
		a.queue.Post(1, []device.Request{read(sourceKey, 0, in)})
		a.queue.Post(2, []device.Request{write(sinkKey, 0, out)})
		a.pass(steps * steps)
		if err := a.drainNow(); err != nil {
			require.ErrorIs(a, err, device.ErrMayLand)
		}
		a.fill(in, 0)
		a.scribble(out)
		var done [1]device.Completion
		a.until("another queue's work", func() bool { return other.Poll(done[:]) == 1 })
		require.NoError(a, done[0].Err)
		a.same(source, otherIn, "another queue's read")
		require.NoError(a, a.do(read(sourceKey, 0, a.Local(make([]byte, 8)))), "the queue works after Drain")
		a.Registry.Revoke(sinkKey)
		a.same(make([]byte, bulkBytes), in, "local memory after Drain")
		require.Equal(a, -1, bytes.IndexByte(a.content(sink), 2), "the source of a write was read after Drain")
	}
}

func (a *access) stalled() {
	if a.Stall == nil {
		a.Skip("the target cannot be stalled")
	}
	memory, old, final := a.Region(make([]byte, bulkBytes)), a.Local(bytes.Repeat([]byte{1}, bulkBytes)), a.Local(a.random(bulkBytes))
	key := a.register(memory)
	require.NoError(a, a.do(write(key, 0, old)))
	resume := a.Stall()
	a.queue.Post(1, []device.Request{write(key, 0, old)})
	a.pass(100)
	require.Zero(a, a.queue.Poll(make([]device.Completion, 1)), "a write to a stalled target completed")
	require.ErrorIs(a, a.drainNow(), device.ErrMayLand)
	a.queue.Post(2, []device.Request{write(key, 0, final)})
	a.pass(10)
	resume()
	require.Equal(a, device.Completion{ID: 2}, a.next())
	a.pass(100)
	a.Registry.Revoke(key)
	a.same(final, memory, "a cancelled write landed after a later one")
}

func (a *access) cut() {
	if a.Cut == nil {
		a.Skip("there is no connection to cut")
	}
	memory := a.Region(make([]byte, bulkBytes))
	key := a.register(memory)
	for steps := range 4 {
		data, back := a.Local(a.random(bulkBytes)), a.Local(make([]byte, bulkBytes))
		for _, r := range []device.Request{write(key, 0, data), read(key, 0, back)} {
			a.queue.Post(1, []device.Request{r})
			a.pass(steps * steps)
			a.Cut()
			require.NoError(a, a.next().Err)
		}
		a.same(data, back, "after a cut")
	}
}

func (a *access) gone() {
	if a.Gone == nil {
		a.Skip("the target cannot be ended")
	}
	key, b := a.register(a.Region(a.random(100))), a.Local(make([]byte, 100))
	require.NoError(a, a.do(read(key, 0, b)))
	a.Gone()
	require.ErrorIs(a, a.do(write(key, 0, b)), device.ErrLost)
	require.ErrorIs(a, a.do(read(key, 0, b)), device.ErrLost)
}

func (a *access) close() {
	memory, got := a.Region(a.random(bulkBytes)), a.Local(make([]byte, bulkBytes))
	key := a.register(memory)
	a.queue.Post(1, []device.Request{read(key, 0, got)})
	require.NoError(a, a.Remote.Close())
	if err := a.next().Err; err != nil {
		require.ErrorIs(a, err, device.ErrClosed)
	} else {
		a.same(memory, got, "a successful read")
	}
	require.ErrorIs(a, a.do(read(key, 0, got)), device.ErrClosed)
	require.NoError(a, a.Remote.Close())
}

func (a *access) mapping() {
	_, _, err := a.Remote.Map(a.Context(), a.register(a.Region(a.random(100))))
	require.ErrorIs(a, err, errors.ErrUnsupported)
	if a.Share == nil {
		return
	}
	span := a.Share(10_000)
	key, err := a.Registry.Register(span, device.RemoteRead)
	require.NoError(a, err)
	b, unmap, err := a.Remote.Map(a.Context(), key)
	require.NoError(a, err)
	defer unmap()
	copy(span.Bytes, a.random(len(span.Bytes)))
	a.same(span.Bytes, b, "the mapping")
	a.Registry.Revoke(key)
	_, _, err = a.Remote.Map(a.Context(), key)
	require.ErrorIs(a, err, device.ErrKey)
}

func (a *access) noAllocation() {
	if a.Allocates || race.Enabled {
		a.Skip("allocations are not counted")
	}
	memory, woken := a.Region(make([]byte, 2<<20)), make(chan struct{}, 1)
	wake, done := func() { woken <- struct{}{} }, make([]device.Completion, 1)
	for _, r := range []device.Request{{Local: make([]byte, 8)}, {Local: make([]byte, 2<<20)}, {Op: device.Write, Local: make([]byte, 2<<20)}} {
		r.Local = a.Local(r.Local)
		requests := []device.Request{r}
		step := func() {
			requests[0].Key, _ = a.Registry.Register(device.Span{Bytes: memory}, device.RemoteRead|device.RemoteWrite)
			a.queue.Post(1, requests)
			a.queue.Arm(wake)
			<-woken
			if a.queue.Poll(done) != 1 || done[0].Err != nil {
				a.Fatal(done[0].Err)
			}
			a.Registry.Revoke(requests[0].Key)
		}
		allocations := testing.AllocsPerRun(50, step)
		for round := 0; allocations > 0 && round < 5; round++ { // retry, because opening connections allocates
			allocations = testing.AllocsPerRun(50, step)
		}
		require.Zero(a, allocations, "operation %d of %d bytes", r.Op, len(r.Local))
	}
}
