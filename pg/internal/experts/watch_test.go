package experts

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestALoadProgressesWhileItFillsMemory(t *testing.T) {
	w := NewLoadWatch(time.Second, 0, 100)
	for i := range int64(100) {
		require.True(t, w.Progresses(time.Duration(i)*time.Second, 100+i*progressBytes/4))
	}
	require.False(t, w.Progresses(110*time.Second, 100+99*progressBytes/4))

	w = NewLoadWatch(1<<62, 0, 0)
	require.True(t, w.Progresses(maxQuiet-1, 0))
	require.False(t, w.Progresses(maxQuiet, 0))
}
