package mesh

import (
	"bytes"
	"encoding/binary"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/host"
)

// A status request is answered only with the world's key, and its sender does not become a peer.
func TestAsk(t *testing.T) {
	cfg, r := testConfig(t, "rank 0"), newRec()
	said := strings.Repeat("how it is ", 100_000)
	cfg.Status = func() []byte { return []byte(said) }
	m := open(t, cfg, r)
	a, err := ParseAddr(m.Addr())
	require.NoError(t, err)
	good := Question{World: testWorld, Key: cfg.Key, Nonce: m.Nonce(), TCP: a.TCP[0]}
	for range 3 {
		b, err := Ask(t.Context(), good)
		require.NoError(t, err)
		require.Equal(t, said, string(b))
	}
	for want, change := range map[string]func(*Question){
		"another key":        func(q *Question) { q.Key = []byte("other") },
		"no key":             func(q *Question) { q.Key = nil },
		"is not here":        func(q *Question) { q.Nonce[0]++ },
		"another job":        func(q *Question) { q.World[0]++ },
		"connection refused": func(q *Question) { q.TCP = "127.0.0.1:1" },
	} {
		q := good
		change(&q)
		_, err := Ask(t.Context(), q)
		require.ErrorContains(t, err, want)
	}
	require.Empty(t, m.Peers())
	require.Empty(t, r.events)
}

func TestReadSegment(t *testing.T) {
	m := open(t, testConfig(t, "rank 0"), newRec())
	copy(m.Shown(), "shown")
	s, err := ReadSegment(bytes.NewReader(m.seg.Bytes()[:offArena]))
	require.NoError(t, err)
	require.Equal(t, os.Getpid(), s.PID)
	require.Equal(t, m.Nonce(), s.Nonce)
	require.False(t, s.Dead)
	require.EqualValues(t, 1<<20, s.Arena.Size())
	b := make([]byte, 5)
	_, err = io.ReadFull(s.Shown, b)
	require.NoError(t, err)
	require.Equal(t, "shown", string(b))
	require.NoError(t, m.Close())
	s, err = ReadSegment(bytes.NewReader(m.seg.Bytes()[:offArena]))
	require.NoError(t, err)
	require.True(t, s.Dead)
}

// FuzzReadSegment reads arbitrary headers.
func FuzzReadSegment(f *testing.F) {
	s, err := createSegment(host.Ident{}, Nonce{7}, 8192)
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { _ = s.Close() })
	f.Add(bytes.Clone(s.Bytes()[:offIterations]))
	f.Add([]byte(segMagic))
	f.Fuzz(func(t *testing.T, head []byte) {
		b := append(bytes.Clone(head), make([]byte, offBoard)...)
		x, err := ReadSegment(bytes.NewReader(b))
		if err != nil {
			return
		}
		size := int64(binary.LittleEndian.Uint64(b[40:]))
		if x.Arena.Size() < 0 || x.Arena.Size() > size || x.Shown.Size() < 0 || x.Shown.Size() > size {
			t.Fatalf("%d and %d bytes of %d", x.Arena.Size(), x.Shown.Size(), size)
		}
		_, _ = x.Arena.ReadAt(make([]byte, 8), 0)
	})
}
