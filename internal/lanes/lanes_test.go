package lanes

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

func TestModel(t *testing.T) {
	long.Only(t)
	if _, err := exec.LookPath("spin"); err != nil {
		t.Skip("needs spin: run make deps")
	}
	output, err := exec.CommandContext(t.Context(), "model/check.sh").CombinedOutput()
	t.Logf("%s", output)
	require.NoError(t, err)
}

func TestEvictionMasksAllRanksWithoutAGate(t *testing.T) {
	d := &desk{pinned: new(pinned)}
	d.SetMasked(2)
	for end, want := range map[error]uint64{nil: 2, pg.ErrEvicted: 255} {
		d.held[1] = new(Session)
		d.held[1].end.Store(&end)
		_, err := d.request()
		require.NoError(t, err)
		require.Equal(t, want, d.pinned.mailboxes[0].Masked.Load())
	}
}

func FuzzParseCard(f *testing.F) {
	f.Add(Card{Rank: 7, Ranks: 8, PartBytes: 256}.Encode())
	f.Add(Card{Rank: 8, Ranks: 9}.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if c, err := ParseCard(b); err == nil {
			require.Equal(t, b, c.Encode())
			require.Less(t, c.Rank, uint32(8))
		}
	})
}
