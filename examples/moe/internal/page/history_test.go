package page

import (
	"testing"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/cluster"
	"github.com/serry-project/serry/examples/moe/internal/engine"

	"github.com/stretchr/testify/require"
)

func TestHistoryKeepsOnlyWhatIsRecent(t *testing.T) {
	var h History
	for i := range 3 * window {
		at := time.Unix(int64(1000+i), 0)
		h.Record(cluster.Event{Kind: "step", Time: at, Tokens: make([]engine.Token, i)})
		h.Record(cluster.Event{Kind: "step", Time: at, Tokens: make([]engine.Token, 1)})
		h.Record(cluster.Event{Kind: "worker_exited", Time: at, PID: i})
		h.Record(cluster.Event{Kind: "assigned", Time: at})
	}
	r := h.recent(time.Unix(1000+3*window+2, 0))
	require.Len(t, r.Tokens, window)
	require.Equal(t, 2*window+3, r.Tokens[0])
	require.Equal(t, []int{3 * window, 0, 0}, r.Tokens[window-3:])
	require.Len(t, r.Events, maxEvents)
	require.Equal(t, 3*window-maxEvents, r.Events[0].PID)
}
