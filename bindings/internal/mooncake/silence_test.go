package mooncake

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/engineport"
)

func TestExcess(t *testing.T) {
	const brief, long = briefSilence, longSilence
	calls := func(peers string, moving bool, silence time.Duration) (waits []wait) {
		for _, peer := range peers {
			waits = append(waits, wait{peer: string(peer), moving: moving, silence: silence})
		}
		return waits
	}
	for name, c := range map[string]struct {
		waits   [][]wait
		patient bool
		failed  string
	}{
		"busy peers":          {[][]wait{calls("aaaaaaaa", true, brief-1)}, false, ""},
		"a few calls wait":    {[][]wait{calls("aaaa", true, brief), calls("bbb", true, 0)}, false, ""},
		"many calls wait":     {[][]wait{calls("aaaaaa", true, brief), calls("b", true, 0)}, false, "aa"},
		"a host is lost":      {[][]wait{calls("abcdef", true, brief)}, false, "ef"},
		"a new call":          {[][]wait{calls("aaaa", true, brief), calls("ab", false, 0)}, false, "a"},
		"nothing but lookups": {[][]wait{calls("a", false, brief), calls("aaaa", false, 0)}, false, "a"},
		"only a lookup hangs": {[][]wait{calls("a", false, long), calls("aaaaa", true, 0)}, false, ""},
		"a pause is borne":    {[][]wait{calls("aaaaaaaaaaaa", true, long-1)}, true, ""},
		"a long silence":      {[][]wait{calls("aab", true, long)}, true, "ab"},
		"a single call":       {[][]wait{calls("a", true, time.Hour)}, false, ""},
	} {
		var waits []wait
		for _, some := range c.waits {
			waits = append(waits, some...)
		}
		shareSilence(waits)
		failed := ""
		for _, w := range excess(waits, c.patient) {
			failed += w.peer
		}
		require.Equal(t, c.failed, failed, name)
	}
}

func TestANewWriteIsNotSilentAfterManyReads(t *testing.T) {
	defer func(real func(any, device.Op) (time.Duration, bool)) { engineport.Silence = real }(engineport.Silence)
	engineport.Silence = func(any, device.Op) (time.Duration, bool) { return time.Hour, true }
	now := time.Now()
	write := newPending(t.Context(), &Batch{Op: device.Write})
	write.blocking, write.began = true, now.Add(-time.Millisecond)
	write.moving.Store(new(peer))
	var a activeBatches
	a.add(write)
	a.watch.collect(&a, now)
	require.Equal(t, time.Millisecond, a.watch.waits[0].silence)
}

func TestCallIsBoundToItsRegistration(t *testing.T) {
	a, b := open(t, "127.0.0.1", PeerToPeer), open(t, "127.0.0.1", PeerToPeer)
	source, from := memory(t)
	target, to := memory(t)
	source[0] = 1
	write := &Batch{b.Name(), device.Write, []uint64{from}, []uint64{to}, []uint64{1}, nil, 0}
	replace := func() {
		_ = b.Unregister([]uint64{to})
		target[0] = 0
		require.NoError(t, b.Register([]uint64{to}, []uint64{4096}))
	}
	for _, description := range []string{"none", "stale", "fetched by a later call"} {
		when, err := a.admit(write)
		require.NoError(t, err)
		time.Sleep(200 * time.Millisecond) // longer than the fastest of several round trips
		replace()
		if description == "fetched by a later call" {
			require.NoError(t, a.Probe(b.Name()))
		}
		require.ErrorIs(t, a.start(write, when, nil, false).Wait(), errReplaced, description)
		require.Zero(t, target[0], description)

		require.NoError(t, a.Probe(b.Name()))
		replace()
		require.NoError(t, a.Transfer(write), "a registration from just before the call")
		require.EqualValues(t, 1, target[0])
	}
}

func TestCallIsBoundToItsProcess(t *testing.T) {
	a := open(t, "127.0.0.1", PeerToPeer)
	notify := &Batch{Op: device.Write, Notification: &tcpproto.Notification{Name: "n"}}
	when, err := a.admit(notify)
	require.NoError(t, err)
	time.Sleep(200 * time.Millisecond)
	b := open(t, "127.0.0.1", PeerToPeer)
	notify.Peer = b.Name()
	require.ErrorIs(t, a.start(notify, when, nil, false).Wait(), errReplaced)
	require.Empty(t, b.Notifications())
}
