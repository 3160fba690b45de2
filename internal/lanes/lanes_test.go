package lanes

import (
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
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

func FuzzParseCard(f *testing.F) {
	f.Add(Card{Rank: 7, Ranks: 8, PartBytes: 256}.Encode())
	f.Add(Card{Rank: 8, Ranks: 9}.Encode())
	valid := Card{Ranks: 1}.Encode()
	f.Add(append(valid[:len(valid)-1], 2)) // Grown is neither false nor true
	f.Fuzz(func(t *testing.T, b []byte) {
		if c, err := ParseCard(b); err == nil {
			require.Equal(t, b, c.Encode())
			require.Less(t, c.Rank, uint32(8))
		}
	})
}

func TestWatchdogCountsOnlyWhileDispatchesGoOn(t *testing.T) {
	var w watchdog
	at := func(seconds int64) time.Time { return time.Unix(1000+seconds, 0) }
	require.False(t, w.observe(0, at(0)))
	require.False(t, w.observe(58, at(100)))
	require.False(t, w.observe(116, at(109)))
	require.False(t, w.observe(116, at(500)), "the program has paused")
	require.True(t, w.observe(117, at(501)))
	require.False(t, w.observe(118, at(502)), "it reports once")
}
