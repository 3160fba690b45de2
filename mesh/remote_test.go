package mesh

import (
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/endpoint"
)

func read(t *testing.T, p *Peer, key device.Key, into []byte) error {
	q, done := p.Remote().NewQueue(), make([]device.Completion, 1)
	q.Post(1, []device.Request{{Key: key, Local: into}})
	require.Eventually(t, func() bool { return q.Poll(done) == 1 }, 20*time.Second, time.Millisecond)
	return done[0].Err
}

func TestRemote(t *testing.T) {
	_, mate, near, _ := pair(t, newRec(), newRec(), nil)
	key, err := mate.Regions().Register(device.Span{Bytes: []byte("near")}, device.RemoteRead)
	require.NoError(t, err)
	require.NoError(t, read(t, near, key, make([]byte, 4)), "a peer that shares memory")
	for _, end := range []string{"forgotten", "dead"} {
		ra := newRec()
		_, b, ab, _ := pair(t, ra, newRec(), func(c *Config) { c.Links = "tcp" })
		key, err := b.Regions().Register(device.Span{Bytes: []byte("region")}, device.RemoteRead)
		require.NoError(t, err)
		got := make([]byte, 6)
		require.NoError(t, read(t, ab, key, got))
		require.Equal(t, "region", string(got))
		require.Equal(t, "tcp", ab.Remote().Caps().Name)
		if end == "forgotten" {
			ab.Forget()
		} else {
			require.NoError(t, b.Close())
			ra.wait(t, "died "+ab.Name())
		}
		for deadline := time.Now().Add(20 * time.Second); read(t, ab, key, got) == nil; {
			require.True(t, time.Now().Before(deadline), "the Remote of a peer that is %s stays open", end)
		}
	}
}

// Several meshes can share an endpoint, even two of the same world. A mesh that has closed looks to its peers like a process that has
// exited.
func TestSharedEndpoint(t *testing.T) {
	e, err := endpoint.Open(t.Context(), endpoint.Config{})
	require.NoError(t, err)
	defer e.Close()
	on := func(world byte, e *endpoint.Endpoint) *Mesh {
		cfg := testConfig(t, "rank")
		cfg.World, cfg.Key, cfg.Endpoint = [16]byte{world}, []byte{world}, e
		return open(t, cfg, newRec())
	}
	first, again, second := on(1, e), on(1, e), on(2, e)
	for _, m := range []*Mesh{first, again, second} {
		a, err := ParseAddr(m.Addr())
		require.NoError(t, err)
		require.Equal(t, []string{e.Addr()}, a.TCP)
	}
	_, err = first.Connect(short(t), second.Addr())
	require.ErrorAs(t, err, new(*RefusedError))
	_, err = first.Connect(short(t), again.Addr())
	require.NoError(t, err)

	require.NoError(t, first.Close())
	_, err = on(1, nil).Connect(short(t), first.Addr())
	require.ErrorIs(t, err, syscall.ECONNREFUSED)
	_, err = on(2, nil).Connect(short(t), second.Addr())
	require.NoError(t, err)
}
