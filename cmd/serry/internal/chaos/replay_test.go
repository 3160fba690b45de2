package chaos

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/testing/harness"
)

// TestMachineThatDiffers has a tape whose machine has dropped rank 1, and from which the reason is gone.
func TestMachineThatDiffers(t *testing.T) {
	var steps [][]byte
	tape := fault.Tape{Write: func(b []byte) { steps = append(steps, append([]byte(nil), b...)) }}
	ms := []fault.Member{{ID: fault.ID{Slot: 0, Inc: 1}}, {ID: fault.ID{Slot: 1, Inc: 1}}}
	m, _ := tape.New(fault.Config{Self: ms[0].ID, View: fault.View{Epoch: 1, Size: 2, Capacity: 2, Members: ms}}, 0)
	for _, e := range tape.Step(m, time.Millisecond, fault.Died{ID: ms[1].ID}) {
		if c, ok := e.(fault.Close); ok {
			tape.Step(m, time.Millisecond, fault.Closed{Ballot: c.Ballot})
		}
	}
	require.Equal(t, uint64(2), m.View().Epoch)
	require.Len(t, steps, 4) // what it is, its beginning, the death, Closed
	w := World{}
	for i, s := range [][][]byte{steps, append(steps[:2:2], steps[3]), {[]byte("no tape at all")}} {
		file := filepath.Join(t.TempDir(), "tape")
		for _, b := range s {
			old, _ := os.ReadFile(file)
			require.NoError(t, os.WriteFile(file, append(old, b...), 0o644))
		}
		w.Ever = append(w.Ever, &Member{Proc: &harness.Proc{Name: []string{"a", "b", "c"}[i]}, Args: RankArgs{Tape: file}})
	}
	var r Report
	require.NoError(t, w.replay(&r))
	require.Equal(t, 1, r.Machines)
	require.Len(t, r.Problems, 2)
	require.Contains(t, r.Problems[0], "replaying the membership log of b gave different outputs: step 2 of rank 0 (incarnation 1), at 1ms: Closed{")
	require.Contains(t, r.Problems[1], "c: not a membership log")
	res := newResult("x", &Config{})
	res.take(&r, Found{})
	require.True(t, res.Failed())
}
