package mesh

import (
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Processes of one host with different control blocks share no memory, but can still exchange data.
func TestTwoControlBlocksOnOneHost(t *testing.T) {
	got := make(chan string, 1)
	rb := newRec()
	rb.frame = func(_ *Peer, f *device.Frame) { got <- string(f.Payload) }
	a, b := open(t, testConfig(t, "a"), newRec()), open(t, testConfig(t, "b"), rb)
	if err := errors.Join(a.MakeWords(), b.MakeWords()); err != nil {
		t.Fatal(err)
	}
	ab, err := a.Connect(short(t), b.Addr())
	if err != nil {
		t.Fatal(err)
	}
	ba, err := b.Await(short(t), a.Addr())
	if err != nil {
		t.Fatal(err)
	}
	if !ab.SameHost() || !ba.SameHost() || !ab.HasWords() || !ba.HasWords() {
		t.Error("the host is the same, and both have words")
	}
	if ab.Arena() != nil || ba.Arena() != nil {
		t.Error("memory is shared without common words")
	}
	if err := ab.Send(frame(1, []byte("data"))); err != nil || <-got != "data" {
		t.Error(err)
	}
}

func TestHasWords(t *testing.T) {
	a, b, ab, ba := pair(t, newRec(), newRec(), nil)
	if ab.HasWords() || ab.Arena() == nil {
		t.Error("nobody has words yet")
	}
	if err := a.MakeWords(); err != nil {
		t.Fatal(err)
	}
	if _, err := b.Words(short(t)); err != nil || !ab.HasWords() || !ba.HasWords() || ab.Arena() == nil || ba.Arena() == nil {
		t.Error(err)
	}
}

// A process that cannot listen on a unix socket counts as a host of its own.
func TestProcessWithoutUnixSocketIsItsOwnHost(t *testing.T) {
	dir := t.TempDir() + "/" + strings.Repeat("d", 120)
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	a, b, ab, ba := pair(t, newRec(), newRec(), func(c *Config) { c.SocketDir = dir })
	if a.Host() == b.Host() || a.Host() == 0 || ab.SameHost() || ba.SameHost() {
		t.Errorf("hosts %x and %x", a.Host(), b.Host())
	}
	if h, _ := HostOf(a.Addr()); h != a.Host() {
		t.Errorf("address says host %x", h)
	}
}

// An evicted process that still runs keeps its death word until it closes its mesh.
func TestEvictedPeerKeepsDeathWordUntilClose(t *testing.T) {
	a, b, ab, _ := pair(t, newRec(), newRec(), nil)
	free := func() int {
		a.seg.mu.Lock()
		defer a.seg.mu.Unlock()
		return len(a.seg.free)
	}
	was := free()
	ab.Forget()
	time.Sleep(50 * time.Millisecond)
	if free() != was {
		t.Error("the word is given back while somebody may wait for it")
	}
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	for end := time.Now().Add(10 * time.Second); free() == was; time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("the word is not given back")
		}
	}
}

// refuser is a Handler that records refusals.
type refuser struct {
	*rec
	why chan error
}

func (r refuser) Refused(_ *Peer, why error) { r.why <- why }

// A peer's claim that it has forgotten this process counts only if it is authenticated. Otherwise it is an ordinary refusal.
func TestEvictionNoticeIsAuthenticated(t *testing.T) {
	for _, change := range []func(*Config){nil, far()} {
		ca, cb := testConfig(t, "a"), testConfig(t, "b")
		if change != nil {
			change(&ca)
			change(&cb)
		}
		var warnings strings.Builder
		ca.Log = slog.New(slog.NewTextHandler(&warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
		ra := refuser{newRec(), make(chan error, 1)}
		a, err := Open(t.Context(), ca)
		if err != nil {
			t.Fatal(err)
		}
		defer a.Close()
		if err := a.Start(ra); err != nil {
			t.Fatal(err)
		}
		b := open(t, cb, newRec())
		if _, err := a.Connect(short(t), b.Addr()); err != nil {
			t.Fatal(err)
		}
		ba, err := b.Await(short(t), a.Addr())
		if err != nil {
			t.Fatal(err)
		}
		ba.Forget()
		select {
		case why := <-ra.why:
			if !isForgotten(why) {
				t.Error(why)
			}
			if strings.Contains(warnings.String(), "evicted") {
				t.Errorf("a rank that leaves would warn: %s", &warnings)
			}
		case <-time.After(refusedTime):
			t.Fatal("it has not learned at once that it was forgotten: by then it would have given up without a quorum")
		}
	}

	e, err := peernet.Open(t.Context(), peernet.Config{})
	require.NoError(t, err)
	defer e.Close()
	keyless, err := e.OpenChannel(peernet.ChannelConfig{
		ID: testWorld, Session: Nonce{9}, Streams: map[purpose]func(*peernet.Stream){forLink: func(*peernet.Stream) {}},
		Admit: func(purpose, Nonce) error { return toEndpoint(forgotten("gone")) },
	})
	require.NoError(t, err)
	defer keyless.Close()
	a := open(t, testConfig(t, "rank 0"), newRec())
	_, err = a.Connect(short(t), fakeAddr(e.Address().TCP[0]))
	var no *RefusedError
	if !errors.As(err, &no) || isForgotten(err) {
		t.Error(err)
	}
}

// a and c fall back to TCP for their link, although each shares memory with b.
func TestSharingMemoryWithAPartOfTheHostIsRefused(t *testing.T) {
	for _, links := range []string{"auto", "tcp"} {
		last := testConfig(t, "c")
		last.Links = links
		a, b, _, _ := pair(t, newRec(), newRec(), nil)
		c := open(t, last, newRec())
		require.NoError(t, b.MakeWords())
		at, err := ParseAddr(a.Addr())
		require.NoError(t, err)
		breakUnixSocket(t, at)
		_, err = c.Connect(short(t), at.encode())
		require.NoError(t, err)
		_, err = a.Words(short(t))
		require.NoError(t, err, "c shares memory with nobody so far")

		_, err = c.Connect(short(t), b.Addr())
		require.NoError(t, err)
		_, err = c.Words(short(t))
		if links == "tcp" {
			require.NoError(t, err, "c sends all its data in frames")
		} else {
			require.ErrorContains(t, err, "c shares memory with other ranks of this host, but not with "+a.cfg.Name)
		}
		_, err = b.Words(short(t))
		require.NoError(t, err)
	}
}
