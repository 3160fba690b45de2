package probe

import (
	"bytes"
	"io"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/testing/long"
)

func section(b []byte) *io.SectionReader {
	return io.NewSectionReader(bytes.NewReader(b), 0, int64(len(b)))
}

func card(members int) Card {
	c := Card{World: [16]byte{1}, Key: [16]byte{2}, Slot: 3, Inc: 4, Epoch: 1 << 40, Size: 5, Capacity: 6, Change: "rank 2 died", Invite: strings.Repeat("i", maxInvite)}
	for i := range members {
		c.Members = append(c.Members, Member{Slot: i, Inc: 1, Nonce: [16]byte{byte(i), byte(i >> 8)}, Host: 1 << 63, TCP: strings.Repeat("x", maxTCP)})
	}
	for i := members; i < slots.Max; i++ { // the largest worlds fit, whoever is gone
		c.Gone = append(c.Gone, Gone{Slot: i, Epoch: 7, Why: strings.Repeat("y", maxWhy), Left: i%4 == 0})
	}
	return c
}

func TestCard(t *testing.T) {
	mem := make([]byte, 256<<10) // of mesh.Shown
	s := NewShow(mem, time.Duration(host.Mono()))
	_, err := readCard(section(mem))
	require.ErrorIs(t, err, errNoCard)
	for _, n := range []int{0, 3, slots.Max, 2} {
		s.Change(func(c *Card) { *c = card(n) })
		s.Held(uint64(n), time.Second)
		l, err := readCard(section(mem))
		require.NoError(t, err)
		require.True(t, reflect.DeepEqual(card(n), l.Card))
		require.Equal(t, uint64(n), l.boundary)
		require.Equal(t, time.Second, l.since)
		require.Less(t, l.zero, time.Second)
	}
	// Who dies while he writes leaves the one before.
	at := record(mem, s.n+1)
	for i := range at {
		at[i] = 0xff
	}
	l, err := readCard(section(mem))
	require.NoError(t, err)
	require.True(t, reflect.DeepEqual(card(2), l.Card))

	var none *Show
	none.Change(nil)
	none.Held(1, 0)
}

// locked reads under a lock, as a whole; what is between two reads is not.
type locked struct {
	mu *sync.Mutex
	b  []byte
}

func (l locked) ReadAt(p []byte, off int64) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return bytes.NewReader(l.b).ReadAt(p, off)
}

func TestCardChanges(t *testing.T) {
	long.Slow(t)
	var mu sync.Mutex
	mem := make([]byte, 256<<10)
	s := NewShow(mem, 0)
	s.Change(func(c *Card) { *c = card(1) })
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := range 2000 {
			mu.Lock()
			s.Change(func(c *Card) { *c = card(i % 100); c.Size = i % 100 })
			mu.Unlock()
		}
	})
	for range 500 {
		l, err := readCard(io.NewSectionReader(locked{&mu, mem}, 0, int64(len(mem))))
		require.NoError(t, err)
		if l.Size != 5 {
			require.Len(t, l.Members, l.Size)
		}
	}
	wg.Wait()
}

func FuzzCard(f *testing.F) {
	f.Add(card(2).encode(nil))
	f.Add([]byte{cardVersion})
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := decodeCard(b)
		if err != nil {
			return
		}
		if again, err := decodeCard(c.encode(nil)); err != nil || len(again.Members) != len(c.Members) {
			t.Fatal(err)
		}
	})
}

// A world may end between the look that finds it and the one that takes its picture.
func TestWorldThatHasEnded(t *testing.T) {
	w, err := World(t.Context(), Source{World: [16]byte{0xab, 0xcd}})
	require.ErrorContains(t, err, "world abcd0000 has ended")
	require.Nil(t, w)
}

// TestCardIsPrinted: another user's process does not write to the terminal of who looks at it.
func TestCardIsPrinted(t *testing.T) {
	x := card(1)
	x.Change, x.Members[0].TCP = "rank 1\x1b[2J is\nlate\xff é", "\a"
	x, err := decodeCard(x.encode(nil))
	require.NoError(t, err)
	require.Equal(t, "rank 1\uFFFD[2J is late\uFFFD é", x.Change)
	require.Equal(t, "\uFFFD", x.Members[0].TCP)
}
