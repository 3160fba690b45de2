package mesh

import (
	"encoding/binary"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

// cut breaks the connection that carries a peer's link.
func (p *Peer) cut(how int) {
	p.base.WithFd(func(fd int) { _ = unix.Shutdown(fd, how) })
}

// Connections break while both sides send. No frame is lost, repeated or reordered.
func TestReconnectUnderLoad(t *testing.T) {
	links(t, func(t *testing.T, change func(*Config)) {
		const cutsWanted = 12
		var wrong, na, nb atomic.Int64
		count := func(n *atomic.Int64) func(*Peer, *device.Frame) {
			return func(_ *Peer, f *device.Frame) {
				if int64(f.Seq) != n.Load() || len(f.Payload) > 0 && binary.LittleEndian.Uint64(f.Payload) != f.Seq {
					wrong.Add(1)
				}
				n.Add(1)
			}
		}
		ra, rb := newRec(), newRec()
		ra.frame, rb.frame = count(&na), count(&nb)
		_, _, ab, ba := pair(t, ra, rb, func(c *Config) {
			if change != nil {
				change(c)
			}
			c.HeartbeatLimit = 10 * time.Second
		})
		var wg sync.WaitGroup
		var done atomic.Bool
		var sent [2]atomic.Int64
		for i, p := range []*Peer{ab, ba} {
			r := rand.New(rand.NewPCG(1, uint64(i)))
			wg.Go(func() {
				b := make([]byte, wire.MaxPayload)
				for s := uint64(0); !done.Load(); {
					binary.LittleEndian.PutUint64(b, s)
					n := 8 + r.IntN(20000)
					if s%100 == 0 {
						n = len(b)
					}
					switch err := p.Send(frame(s, b[:n])); err {
					case nil:
						s++
						sent[i].Store(int64(s))
						if s%200 == 0 {
							time.Sleep(time.Millisecond)
						}
					case device.ErrFull:
						time.Sleep(time.Millisecond)
					default:
						t.Error(err)
						return
					}
				}
			})
		}
		cuts := 0
		r := rand.New(rand.NewPCG(5, 6))
		end := time.Now().Add(20 * time.Second)
		for seen := 0; cuts < cutsWanted && time.Now().Before(end); {
			time.Sleep(time.Duration(r.IntN(8)) * time.Millisecond)
			if n := ab.base.Attached(); n > seen || r.IntN(20) == 0 {
				seen = n
				cuts++
				[]*Peer{ab, ba}[r.IntN(2)].cut([]int{unix.SHUT_RDWR, unix.SHUT_WR, unix.SHUT_RD}[r.IntN(3)])
			}
		}
		done.Store(true)
		wg.Wait()
		for (na.Load() < sent[1].Load() || nb.Load() < sent[0].Load()) && time.Now().Before(end) {
			time.Sleep(time.Millisecond)
		}
		if na.Load() != sent[1].Load() || nb.Load() != sent[0].Load() || wrong.Load() > 0 {
			t.Errorf("%d and %d of %d and %d frames, %d wrong", na.Load(), nb.Load(), sent[1].Load(), sent[0].Load(), wrong.Load())
		}
		t.Logf("%d frames, %d cuts, %d connections", na.Load()+nb.Load(), cuts, ab.base.Attached())
		if ra.count("died b")+rb.count("died a")+ra.count("linked b") != 1 {
			t.Error(ra.events, rb.events)
		}
	})
}

// A peer on another host is reported as silent while nothing arrives from it, and as heard when its frames arrive again.
func TestSilence(t *testing.T) {
	ra, rb := newRec(), newRec()
	var mu sync.Mutex
	hole := false
	_, _, _, _ = pair(t, ra, rb, func(c *Config) {
		far()(c)
		c.HeartbeatEvery, c.HeartbeatLimit = 20*time.Millisecond, 150*time.Millisecond
		c.Wrap = func(l device.Link) device.Link {
			return &holey{Link: l, hole: func() bool { mu.Lock(); defer mu.Unlock(); return hole }}
		}
	})
	time.Sleep(400 * time.Millisecond)
	if ra.count("silent b")+rb.count("silent a") > 0 {
		t.Fatal("silent while heartbeats go")
	}
	mu.Lock()
	hole = true
	mu.Unlock()
	start := time.Now()
	d := ra.wait(t, "silent b").Sub(start)
	rb.wait(t, "silent a")
	t.Logf("silent after %v", d)
	mu.Lock()
	hole = false
	mu.Unlock()
	ra.wait(t, "heard b")
	rb.wait(t, "heard a")
}

// Silence is reported when the limit expires, not with the next heartbeat.
func TestSilenceIsReportedAtTheLimit(t *testing.T) {
	ra, rb := newRec(), newRec()
	start, running := time.Now(), harness.Stopwatch(t)
	pair(t, ra, rb, func(c *Config) {
		far()(c)
		c.HeartbeatEvery, c.HeartbeatLimit = 700*time.Millisecond, 1500*time.Millisecond
		c.Wrap = func(l device.Link) device.Link { return &holey{Link: l, hole: func() bool { return true }} }
	})
	if d := ra.wait(t, "silent b").Sub(start); d < 1500*time.Millisecond || running() > 2*time.Second {
		t.Errorf("silent after %v", d)
	}
}

// Time during which the loop did not run does not count as a peer's silence.
func TestStarvedLoopReportsNoSilence(t *testing.T) {
	ra, rb := newRec(), newRec()
	var hole atomic.Bool
	starved, resume := make(chan struct{}), make(chan struct{})
	ra.frame = func(*Peer, *device.Frame) { close(starved); <-resume }
	_, _, _, ba := pair(t, ra, rb, func(c *Config) {
		far()(c)
		c.HeartbeatEvery, c.HeartbeatLimit = 20*time.Millisecond, 250*time.Millisecond
		if c.Name == "b" {
			c.Wrap = func(l device.Link) device.Link { return &holey{Link: l, hole: hole.Load} }
		}
	})
	if err := ba.Send(frame(0, nil)); err != nil {
		t.Fatal(err)
	}
	hole.Store(true)
	func() {
		defer close(resume)
		select {
		case <-starved:
		case <-short(t).Done():
			t.Fatal("the frame did not arrive")
		}
		time.Sleep(700 * time.Millisecond)
		rb.wait(t, "silent a")
	}()
	time.Sleep(50 * time.Millisecond)
	hole.Store(false)
	time.Sleep(100 * time.Millisecond)
	if n := ra.count("silent b"); n > 0 {
		t.Error("b is silent for a starved a")
	}
	if n := rb.count("silent a"); n != 1 {
		t.Errorf("a was silent for b %d times", n)
	}
}

// A peer that is slow to receive, as it is after lost packets, gets all that was sent before Close.
func TestCloseWaitsForASlowPeerOnAnotherHost(t *testing.T) {
	const frames = 32
	ra, rb := newRec(), newRec()
	var got atomic.Int32
	rb.frame = func(*Peer, *device.Frame) {
		if got.Add(1) == 1 {
			time.Sleep(400 * time.Millisecond)
		}
	}
	a, _, ab, _ := pair(t, ra, rb, func(c *Config) {
		far()(c)
		c.HeartbeatLimit = 30 * time.Second
	})
	payload := make([]byte, 64<<10)
	for i := range uint64(frames) {
		if err := ab.Send(frame(i, payload)); err != nil {
			t.Fatal(err)
		}
	}
	if err := a.Close(); err != nil {
		t.Fatal(err)
	}
	if n := got.Load(); n != frames {
		t.Errorf("%d of %d frames arrived before Close returned", n, frames)
	}
}

// holey is a link that drops outgoing frames during a simulated outage.
type holey struct {
	device.Link
	hole func() bool
}

func (h *holey) Send(f *device.Frame) error {
	if h.hole() {
		return nil
	}
	return h.Link.Send(f)
}

// A forgotten peer is not notified, but gives up as soon as it tries to reconnect.
func TestForget(t *testing.T) {
	links(t, func(t *testing.T, change func(*Config)) {
		t.Parallel()
		ra, rb := newRec(), newRec()
		a, b, ab, ba := pair(t, ra, rb, change)
		ab.Forget()
		ab.Forget()
		if len(a.Peers()) != 0 {
			t.Error("still there")
		}
		if err := ab.Send(frame(0, nil)); err == nil {
			t.Error("sent to a forgotten peer")
		}
		for end := time.Now().Add(refusedTime); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
			if err := ba.Send(frame(0, nil)); err != nil {
				break
			}
		}
		if err := ba.Send(frame(0, nil)); err == nil {
			t.Error("the link did not end")
		}
		if n := rb.count("died a"); n > 0 {
			t.Error("who forgets us is not dead")
		}
		_ = b
	})
}

// slowRelay forwards connections to an address after a delay, to imitate an overloaded host.
func slowRelay(t *testing.T, to string, delay time.Duration) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			go func(in net.Conn) {
				defer in.Close()
				select {
				case <-time.After(delay):
				case <-t.Context().Done():
					return
				}
				if out, err := net.Dial("tcp", to); err == nil {
					go func() { _, _ = io.Copy(out, in); _ = out.Close() }()
					_, _ = io.Copy(in, out)
				}
			}(in)
		}
	}()
	return l.Addr().String()
}

func TestSlowHandshakeRestoresTheLink(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	ra, rb, got := newRec(), newRec(), make(chan struct{})
	rb.frame = func(*Peer, *device.Frame) { close(got) }
	_, _, ab, ba := pair(t, ra, rb, func(c *Config) { far()(c); c.HeartbeatLimit = time.Minute })
	for _, p := range []*Peer{ab, ba} {
		relay, done := slowRelay(t, p.address.TCP[0], redialTime*3/2), make(chan struct{})
		p.m.loop.do(func() { p.address.TCP = []string{relay}; close(done) })
		<-done
	}
	ab.cut(unix.SHUT_RDWR)
	if err := ab.Send(frame(1, nil)); err != nil {
		t.Fatal(err)
	}
	select {
	case <-got:
	case <-time.After(time.Minute):
		t.Fatal("the link has not come back")
	}
}

// The dialler's first handshake times out at its last message, so only the acceptor has a link. The dialler is then slow to try again.
func TestLateSecondDialCompletesAHalfMadeLink(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	ra, rb, got := newRec(), newRec(), make(chan struct{})
	rb.frame = func(*Peer, *device.Frame) { close(got) }
	ca, cb := testConfig(t, "a"), testConfig(t, "b")
	far()(&ca)
	far()(&cb)
	a, b := open(t, ca, ra), open(t, cb, rb)
	to, err := ParseAddr(b.Addr())
	require.NoError(t, err)
	c, err := a.dialTCP(short(t), to)
	require.NoError(t, err)
	first, err := a.openHandshake(short(t), c, forLink, to.Nonce)
	require.NoError(t, err)
	_, _, err = first.exchangeReady(true, noLink)
	require.NoError(t, err)
	_, err = b.Await(short(t), a.Addr())
	require.NoError(t, err)
	c.Close()

	time.Sleep(refusedTime + time.Second)
	ab, err := a.Connect(short(t), b.Addr())
	require.NoError(t, err)
	require.NoError(t, ab.Send(frame(1, nil)))
	select {
	case <-got:
	case <-time.After(time.Minute):
		t.Fatal("the link carries no frame")
	}
}
