package rma

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestWriteGate(t *testing.T) {
	const s = time.Second
	// The second pair of clocks wraps around the 32 bits of a millis during the test.
	for _, theirs := range []time.Duration{time.Hour, 1<<32*time.Millisecond - s} {
		const ours = 1000 * time.Hour
		var clock targetClock
		require.Zero(t, clock.expiry(ours, ours+s), "an older target has not told its time")
		clock.set(theirs, ours)
		clock.improve(theirs, ours+10*s) // a reply that was held up
		request := func(heard, deadline, read time.Duration) *writeGate {
			g := newWriteGate(nil)
			g.begin(clock.expiry(ours+heard, ours+deadline), theirs+read)
			return &g
		}

		g := request(0, 30*s, 0)
		require.True(t, g.admits(theirs+WriteLease-s/10))
		require.False(t, g.admits(theirs+WriteLease), "a pause within a payload")
		require.False(t, request(0, 30*s, 10*s).admits(theirs+10*s), "a pause before a request")
		require.False(t, request(0, s, 0).admits(theirs+s), "a deadline before the lease's end")

		for at := time.Duration(0); at < 29*s; at += 2 * s {
			require.True(t, g.admits(theirs+at), "a slow write goes on")
			g.renew(theirs + at)
		}
		require.False(t, g.admits(theirs+30*s), "but not past its deadline")

		g = request(0, 30*s, 10*s)
		g.renew(theirs + 10*s) // an old read is still served
		require.False(t, g.admits(theirs+10*s), "that does not revive the writes behind it")
		g.begin(0, theirs+10*s)
		require.True(t, g.admits(theirs+10*s), "a write without an expiry")

		// After an idle day, the target's clock may be 0.05% behind.
		day := 24 * time.Hour
		late := day + WriteLease - day/2000
		require.False(t, request(day, day+30*s, late).admits(theirs+late))
	}
}

// lateWrite prepares a target with zeroed memory, and a connected Remote.
func lateWrite(t *testing.T, x *target, route Route) (r *Remote, memory []byte, write []device.Request) {
	r = NewRemote(route, Options{})
	t.Cleanup(func() { _ = r.Close() })
	memory = make([]byte, 16<<10)
	key := x.register(memory)
	require.NoError(t, do(t, r, device.Write, key, make([]byte, len(memory))))
	return r, memory, []device.Request{{Op: device.Write, Key: key, Local: bytes.Repeat([]byte{1}, len(memory))}}
}

func awaitSent(t *testing.T, r *Remote) {
	require.Eventually(t, func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		for _, l := range r.pool.lanes {
			if l.sent.head != nil && l.sending.TryLock() {
				l.sending.Unlock()
				return true
			}
		}
		return false
	}, time.Minute, time.Millisecond)
}

func TestPausedTargetDiscardsACancelledWrite(t *testing.T) {
	for _, transport := range []string{"tcp", "tls", "cma", "shm"} {
		t.Run(transport, func(t *testing.T) {
			x := newTarget(t, Options{NoCMA: transport == "shm"})
			r, memory, write := lateWrite(t, x, x.route(transport))
			resume := x.stall()
			q := r.NewQueue()
			q.Post(1, write)
			awaitSent(t, r)
			ended, cancel := context.WithCancel(t.Context())
			cancel()
			require.ErrorIs(t, q.Drain(ended), device.ErrMayLand)
			require.NoError(t, r.Close()) // so that no fence reaches the target
			time.Sleep(100 * time.Millisecond)
			resume()
			require.Eventually(t, func() bool {
				x.server.mu.Lock()
				defer x.server.mu.Unlock()
				return len(x.server.sessions) == 0
			}, time.Minute, time.Millisecond)
			require.Equal(t, -1, bytes.IndexByte(memory, 1))
		})
	}
}

// The network holds a write back, and the target never learns of a reset.
func TestHeldWriteExpires(t *testing.T) {
	long.Slow(t)
	for name, c := range map[string]struct {
		expiry, held time.Duration
		repeated     bool
	}{
		"deadline": {100 * time.Millisecond, 200 * time.Millisecond, false},
		"lease":    {time.Hour, WriteLease + 200*time.Millisecond, true},
	} {
		t.Run(name, func(t *testing.T) {
			x := newTarget(t, Options{})
			p, path := x.proxied()
			r, memory, write := lateWrite(t, x, Route{Network: []Path{path}})
			q := r.NewQueue()
			q.(*queue).SetExpiry(c.expiry)
			p.silent.Lock()
			q.Post(1, write)
			awaitSent(t, r)
			time.Sleep(c.held)
			p.silent.Unlock()
			require.Eventually(t, func() bool { return r.Stats().Retries > 0 }, time.Minute, time.Millisecond)
			if c.repeated {
				require.NoError(t, await(t, q))
			}
			x.table.Revoke(write[0].Key)
			require.Equal(t, c.repeated, bytes.IndexByte(memory, 1) >= 0)
		})
	}
}
