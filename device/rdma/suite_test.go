//go:build linux && cgo

package rdma_test

import (
	"bytes"
	"math/rand/v2"
	"os"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
)

const patience = time.Minute

// pair is two adapters that can be connected. They may be the same.
type pair struct {
	a, b rdma.Adapter
	// libfabric says that a refused request need not fail with ErrRefused: providers have codes of their own, or drop the connection.
	libfabric bool
	// exactErrors says that it does so nevertheless.
	exactErrors bool
}

// runSuite checks the promises of Adapter, Domain and Conn.
func runSuite(t *testing.T, p pair) {
	for _, test := range []struct {
		name string
		run  func(*bench)
	}{
		{"Chains", testChains}, {"FullQueue", testFullQueue}, {"Inline", testInline}, {"Refusals", testRefusals},
		{"ReusedKey", testReusedKey}, {"ClosedPeer", testClosedPeer}, {"CloseEndsAccess", testCloseEndsAccess},
		{"CloseAtAnyTime", testCloseAtAnyTime}, {"Misuse", testMisuse}, {"NoAllocation", testNoAllocation},
		{"Passive", testPassive}, {"ManyConnections", testManyConnections},
	} {
		t.Run(test.name, func(t *testing.T) { test.run(newBench(t, p)) })
	}
}

// bench is a domain on each adapter. All that it makes is released at the end of the test, and nothing may be left then.
type bench struct {
	*testing.T
	pair
	near, far rdma.Domain
	conns     []rdma.Conn
	buffers   []*buffer
}

func newBench(t *testing.T, p pair) *bench {
	before := rdma.Live()
	t.Cleanup(func() { require.Equal(t, before, rdma.Live()) })
	open := func(a rdma.Adapter) rdma.Domain {
		d, err := a.Open()
		require.NoError(t, err)
		t.Cleanup(d.Close)
		require.GreaterOrEqual(t, d.Limits().Requests, 1024)
		require.GreaterOrEqual(t, d.Limits().MemoryBytes, 1<<20)
		return d
	}
	b := &bench{T: t, pair: p, near: open(p.a), far: open(p.b)}
	t.Cleanup(func() {
		for _, c := range b.conns {
			c.Close()
		}
		for _, d := range []rdma.Domain{b.near, b.far} {
			if shared, ok := d.(rdma.SharedDomain); ok {
				shared.Shutdown()
			}
		}
		for _, m := range b.buffers {
			m.deregister()
		}
	})
	return b
}

func (b *bench) newConn(d rdma.Domain) rdma.Conn {
	c, err := d.NewConn()
	require.NoError(b, err)
	require.LessOrEqual(b, len(c.Address()), rdma.MaxAddress)
	b.conns = append(b.conns, c)
	return c
}

func (b *bench) connect() (near, far rdma.Conn) {
	near, far = b.newConn(b.near), b.newConn(b.far)
	require.NoError(b, near.Connect(far.Address()))
	require.NoError(b, far.Connect(near.Address()))
	return near, far
}

type buffer struct {
	rdma.Memory
	bytes      []byte
	deregister func()
}

func random(n int) []byte {
	b := make([]byte, n+1)[1:] // not aligned
	_, _ = rand.NewChaCha8([32]byte{byte(rand.Int()), byte(rand.Int()), byte(rand.Int())}).Read(b)
	return b
}

const both = device.RemoteRead | device.RemoteWrite

func (b *bench) register(d rdma.Domain, bytes []byte, access device.Access) *buffer {
	m, err := d.Register(bytes, access, access == 0)
	require.NoError(b, err)
	buf := &buffer{m, bytes, sync.OnceFunc(func() { d.Deregister(m) })}
	b.buffers = append(b.buffers, buf)
	return buf
}

// request moves n bytes at the same offset of both buffers.
func request(local, remote *buffer, offset, n int) rdma.Request {
	return rdma.Request{Local: local.Addr + uint64(offset), LocalKey: local.LocalKey,
		Remote: remote.Addr + uint64(offset), RemoteKey: remote.RemoteKey, Length: uint32(n)}
}

// await waits for so many chains, or for an error.
func await(c rdma.Conn, chains int) error {
	for chains > 0 {
		if err := c.Wait(); err != nil {
			return err
		}
		n, err := c.Poll()
		chains -= n
		if err != nil {
			return err
		}
	}
	if chains < 0 {
		panic("more chains have completed than were posted")
	}
	return nil
}

// do posts a chain and waits for it.
func (b *bench) do(c rdma.Conn, op device.Op, chain ...rdma.Request) error {
	defer time.AfterFunc(patience, c.Close).Stop()
	err := c.Post(op, chain)
	if err == nil {
		err = await(c, 1)
	}
	require.NotErrorIs(b, err, device.ErrClosed, "no completion")
	return err
}

// settle waits for the requests that outlast their connection, which is one of b.near.
func (b *bench) settle(c rdma.Conn) {
	if d, ok := b.near.(rdma.SharedDomain); ok {
		require.Eventually(b, func() bool { reads, writes := d.Pending(c); return reads+writes == 0 }, patience, time.Millisecond)
	}
}

func (b *bench) refused(err error) {
	b.Helper()
	require.Error(b, err)
	if !b.libfabric || b.exactErrors {
		require.ErrorIs(b, err, rdma.ErrRefused)
		return
	}
	// The tcp provider has dropped the socket that all connections of the two endpoints share, and notices that a little later.
	local, remote := b.register(b.near, random(1), 0), b.register(b.far, random(1), both)
	for deadline := time.Now().Add(patience); err != nil; time.Sleep(time.Millisecond) {
		require.True(b, time.Now().Before(deadline), err)
		c, _ := b.connect()
		err = b.do(c, device.Read, request(local, remote, 0, 1))
	}
}

func (b *bench) same(want, got []byte) {
	b.Helper()
	require.True(b, bytes.Equal(want, got), "the bytes differ")
}

func testChains(b *bench) {
	near, far := b.connect()
	for _, n := range []int{1, 4095, 4097, 1 << 20} {
		local, remote := b.register(b.near, random(n), 0), b.register(b.far, random(n), both)
		runtime.GC()
		want := bytes.Clone(remote.bytes)
		require.NoError(b, b.do(near, device.Read, request(local, remote, 0, n)))
		b.same(want, local.bytes)
		want = random(n)
		copy(local.bytes, want)
		require.NoError(b, b.do(near, device.Write, request(local, remote, 0, n)))
		b.same(want, remote.bytes)
	}
	// A long chain with gaps, from the other end.
	local, remote := b.register(b.far, random(200*100), 0), b.register(b.near, random(200*100), device.RemoteRead)
	want := bytes.Clone(local.bytes)
	var chain []rdma.Request
	for at := 0; at < len(want); at += 100 {
		chain = append(chain, request(local, remote, at, 99))
		copy(want[at:at+99], remote.bytes[at:])
	}
	require.NoError(b, b.do(far, device.Read, chain...))
	b.same(want, local.bytes)
	n, err := far.Poll()
	require.NoError(b, err)
	require.Zero(b, n)
}

// testFullQueue fills the queue again and again while another goroutine polls. Chains must complete in order.
func testFullQueue(b *bench) {
	c, _ := b.connect()
	defer time.AfterFunc(2*patience, c.Close).Stop()
	const perChain, size = 16, 64
	depth := b.near.Limits().Requests / perChain
	chains := 3 * depth
	local, remote := b.register(b.near, random(chains*perChain*size), 0), b.register(b.far, random(chains*perChain*size), both)
	room, posted := make(chan struct{}, depth), make(chan error, 1)
	go func() {
		var err error
		chain := make([]rdma.Request, perChain)
		for i := 0; i < chains && err == nil && b.Context().Err() == nil; i++ {
			for j := range chain {
				chain[j] = request(local, remote, (i*perChain+j)*size, size)
			}
			select {
			case room <- struct{}{}:
				err = c.Post(device.Op(i%2), chain)
			case <-b.Context().Done():
			}
		}
		posted <- err
	}()
	for done := 0; done < chains; {
		require.NoError(b, c.Wait())
		n, err := c.Poll()
		require.NoError(b, err)
		from, to := done*perChain*size, (done+n)*perChain*size
		b.same(remote.bytes[from:to], local.bytes[from:to])
		for done += n; n > 0; n-- {
			<-room
		}
	}
	require.NoError(b, <-posted)
}

func testInline(b *bench) {
	n := b.near.Limits().InlineBytes
	if n == 0 {
		b.Skip("the adapter has no inline writes")
	}
	c, _ := b.connect()
	defer time.AfterFunc(patience, c.Close).Stop()
	source, remote := random(n), b.register(b.far, random(n), both)
	want := bytes.Clone(source)
	require.NoError(b, c.Post(device.Write, []rdma.Request{
		{Local: rdma.VirtualAddress(source), Remote: remote.Addr, RemoteKey: remote.RemoteKey, Length: uint32(n), Inline: true}}))
	clear(source)
	require.NoError(b, await(c, 1))
	b.same(want, remote.bytes)
}

func testRefusals(b *bench) {
	const n = 1000
	local := b.register(b.near, random(n+1), 0)
	for name, c := range map[string]struct {
		op     device.Op
		access device.Access
		length int
		revoke bool
	}{
		"write to read-only memory":  {device.Write, device.RemoteRead, n, false},
		"read of write-only memory":  {device.Read, device.RemoteWrite, n, false},
		"read past the end":          {device.Read, both, n + 1, false},
		"read after deregistration":  {device.Read, both, n, true},
		"write after deregistration": {device.Write, both, n, true},
	} {
		b.Log(name)
		conn, _ := b.connect()
		good, remote := b.register(b.far, random(n), both), b.register(b.far, random(n), c.access)
		require.NoError(b, b.do(conn, device.Read, request(local, good, 0, n)))
		if c.revoke {
			remote.deregister()
		}
		ours, theirs := bytes.Clone(local.bytes), bytes.Clone(remote.bytes)
		b.refused(b.do(conn, c.op, request(local, remote, 0, c.length)))
		require.Error(b, b.do(conn, device.Read, request(local, good, 0, n)), "a chain has completed after an error")
		b.same(ours, local.bytes)
		b.same(theirs, remote.bytes)
	}
}

// testReusedKey registers the same bytes again and again. Adapters may take millions of registrations to reuse a key, so the test
// also tries what a stale request would then carry: the old address with the new key.
func testReusedKey(b *bench) {
	memory, local := random(100), b.register(b.near, random(100), 0)
	seen := map[[2]uint64]bool{}
	var stale, current *buffer
	for range 300 {
		stale = current
		if stale != nil {
			stale.deregister()
		}
		current = b.register(b.far, memory, both)
		require.False(b, seen[[2]uint64{current.Addr, current.RemoteKey}], "an address and a key were handed out twice")
		seen[[2]uint64{current.Addr, current.RemoteKey}] = true
	}
	c, _ := b.connect()
	require.NoError(b, b.do(c, device.Read, request(local, current, 0, 100)))
	b.refused(b.do(c, device.Read, request(local, stale, 0, 100)))
	if !b.libfabric { // libfabric chooses the addresses
		c, _ = b.connect()
		stale.RemoteKey = current.RemoteKey
		b.refused(b.do(c, device.Read, request(local, stale, 0, 1)))
	}
}

func testClosedPeer(b *bench) {
	near, far := b.connect()
	local, remote := b.register(b.near, random(100), 0), b.register(b.far, random(100), both)
	require.NoError(b, b.do(near, device.Read, request(local, remote, 0, 100)))
	far.Close()
	_, shared := b.far.(rdma.SharedDomain)
	if shared { // only its key fences memory there
		remote.deregister()
	}
	want := bytes.Clone(remote.bytes)
	clear(local.bytes)
	err := b.do(near, device.Write, request(local, remote, 0, 100))
	require.Error(b, err)
	if shared {
		b.refused(err)
	}
	b.same(want, remote.bytes)
	near, _ = b.connect()
	require.NoError(b, b.do(near, device.Read, request(local, b.register(b.far, random(100), both), 0, 100)))
}

// testCloseEndsAccess closes the end whose memory is being written, in the middle of a long chain. In a SharedDomain it closes the
// initiator, and waits until that has no request pending.
func testCloseEndsAccess(b *bench) {
	const n = 1 << 20
	for _, op := range []device.Op{device.Read, device.Write} {
		near, far := b.connect()
		local, remote := b.register(b.near, random(n), 0), b.register(b.far, random(n), both)
		require.NoError(b, b.do(near, op, request(local, remote, 0, 1)))
		var chain []rdma.Request
		for range 256 {
			chain = append(chain, request(local, remote, 0, n))
		}
		require.NoError(b, near.Post(op, chain))
		end, target := near, local.bytes
		if op == device.Write {
			end, target = far, remote.bytes
		}
		time.Sleep(5 * time.Millisecond)
		if _, shared := b.near.(rdma.SharedDomain); shared {
			end = near
		}
		end.Close()
		b.settle(near)
		clear(target)
		time.Sleep(100 * time.Millisecond)
		b.same(make([]byte, n), target)
		near.Close()
		far.Close()
	}
}

func testCloseAtAnyTime(b *bench) {
	local, remote := b.register(b.near, random(100), 0), b.register(b.far, random(100), both)
	chain := []rdma.Request{request(local, remote, 0, 100)}
	for round := range 10 {
		c, far := b.connect()
		var wg sync.WaitGroup
		var waitErr error
		wg.Go(func() { waitErr = await(c, 1<<30) })
		wg.Go(func() {
			for i := 0; i < 100*round && c.Post(device.Read, chain) == nil; i++ {
				runtime.Gosched()
			}
		})
		time.Sleep(time.Duration(round) * 200 * time.Microsecond)
		wg.Go(c.Close)
		c.Close()
		require.ErrorIs(b, c.Post(device.Read, chain), device.ErrClosed)
		wg.Wait()
		require.ErrorIs(b, waitErr, device.ErrClosed)
		require.ErrorIs(b, c.Wait(), device.ErrClosed)
		_, err := c.Poll()
		require.ErrorIs(b, err, device.ErrClosed)
		b.settle(c)
		far.Close()
	}
}

func testMisuse(b *bench) {
	near, far := b.newConn(b.near), b.newConn(b.far)
	good := far.Address()
	for _, bad := range [][]byte{nil, good[:len(good)-1], append(bytes.Clone(good), 0), bytes.Repeat([]byte{0xff}, len(good))} {
		require.Error(b, near.Connect(bad))
	}
	local, remote := b.register(b.near, random(1), 0), b.register(b.far, random(1), both)
	require.Error(b, b.newConn(b.near).Post(device.Read, []rdma.Request{request(local, remote, 0, 1)}))
	require.NoError(b, near.Connect(good))
	require.NoError(b, far.Connect(near.Address()))
	require.NoError(b, b.do(near, device.Read, request(local, remote, 0, 1)))
	near.Close()
	require.ErrorIs(b, near.Connect(good), device.ErrClosed)
}

func testNoAllocation(b *bench) {
	c, _ := b.connect()
	defer time.AfterFunc(patience, c.Close).Stop()
	local, remote := b.register(b.near, random(100), 0), b.register(b.far, random(100), both)
	chain := []rdma.Request{request(local, remote, 0, 50), request(local, remote, 50, 50)}
	require.Zero(b, testing.AllocsPerRun(50, func() {
		err := c.Post(device.Read, chain)
		if err == nil {
			err = await(c, 1)
		}
		if err != nil {
			b.Fatal(err)
		}
	}))
}

func testPassive(b *bench) {
	d, ok := b.far.(rdma.PassiveDomain)
	if !ok {
		b.Skip("the adapter has one kind of connection")
	}
	far, err := d.NewPassiveConn()
	require.NoError(b, err)
	defer far.Close()
	near := b.newConn(b.near)
	require.NoError(b, near.Connect(far.Address()))
	require.NoError(b, far.Connect(near.Address()))
	local, remote := b.register(b.near, random(100), 0), b.register(b.far, random(100), both)
	require.NoError(b, b.do(near, device.Read, request(local, remote, 0, 50), request(local, remote, 50, 50)))
	b.same(remote.bytes, local.bytes)
	remote.deregister()
	b.refused(b.do(near, device.Read, request(local, remote, 0, 100)))
	require.False(b, b.far.(rdma.MonitoredDomain).Lost(), "the event of one queue pair was taken for the loss of the device")
}

// testManyConnections uses more connections at once than the first completion queue has room for, while others are closed in mid-request.
func testManyConnections(b *bench) {
	const conns, n = 12, 4096
	local, remote := b.register(b.near, random(2*conns*n), 0), b.register(b.far, random(2*conns*n), both)
	descriptors := func() int {
		all, err := os.ReadDir("/proc/self/fd")
		require.NoError(b, err)
		return len(all)
	}
	first, _ := b.connect()
	require.NoError(b, b.do(first, device.Read, request(local, remote, 0, 1)))
	before := descriptors()
	var all errgroup.Group
	for i := range conns {
		c, _ := b.connect()
		defer time.AfterFunc(patience, c.Close).Stop()
		all.Go(func() (err error) {
			for at := i * n; at < (i+1)*n && err == nil; at += n / 16 {
				if err = c.Post(device.Read, []rdma.Request{request(local, remote, at, n/16)}); err == nil {
					err = await(c, 1)
				}
			}
			return err
		})
		closed, far := b.connect()
		require.NoError(b, closed.Post(device.Read, []rdma.Request{request(local, remote, (conns+i)*n, n)}))
		closed.Close()
		b.settle(closed)
		far.Close()
	}
	require.NoError(b, all.Wait())
	b.same(remote.bytes[:conns*n], local.bytes[:conns*n])
	require.Less(b, descriptors()-before, conns, "the connections share no completion queue")
}
