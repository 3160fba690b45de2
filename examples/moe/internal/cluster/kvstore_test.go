package cluster

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/internal/testing/long"
)

// storedTokens returns the positions in the store's blocks whose keys match a pattern.
func (f *fixture) storedTokens(pattern string) (n int) {
	for object, err := range f.store.List(f.t.Context(), pattern) {
		require.NoError(f.t, err)
		n += int(object.Size / f.cfg.Model.KVBytesPerToken())
	}
	return n
}

// resumes kills the owner of the first request again and again, and at last all workers. No request may compute anything again that
// the store had before a kill.
func resumes(t *testing.T, cfg Config, prompt, maxTokens, kills int) {
	f := start(t, cfg)
	clients := []*client{f.submit(request(1, prompt, maxTokens)), f.submit(request(2, prompt+7, maxTokens))}
	f.advance(clients)
	for k := range kills + 1 {
		f.settled()
		var had []int
		for i, c := range clients {
			had = append(had, len(c.req.Prompt)+len(c.received())-1)
			f.until("the cache is saved", func() bool { return f.storedTokens(fmt.Sprintf("^kv/%d/", i+1)) >= had[i] })
		}
		events, steps, tokens := len(f.eventsOf("restored")), len(f.eventsOf("step")), clients[0].received()
		if k < kills {
			f.holdReplacements()
			f.kill(tokens[len(tokens)-1].Rank)
		} else {
			f.kill(0, 1, 2, 3)
		}
		f.until("the cache is restored", func() bool {
			return slices.ContainsFunc(f.eventsOf("restored")[events:], func(e Event) bool { return e.Request == 1 })
		})
		f.advance(clients)

		recomputed, extraRows := 0, 0
		for _, e := range f.eventsOf("restored")[events:] {
			require.GreaterOrEqual(t, *e.Restored, had[e.Request-1])
			recomputed += *e.Recomputed
			t.Logf("kill %d: request %d has %d tokens restored and %d recomputed", k+1, e.Request, *e.Restored, *e.Recomputed)
		}
		for _, e := range f.eventsOf("step")[steps:] {
			extraRows += e.Rows - len(e.Tokens)
		}
		require.LessOrEqual(t, extraRows, recomputed, "rows that gave no token")
		if k < kills {
			f.releaseReplacements()
		}
		f.allReady()
	}
	f.verify(clients...)
	require.GreaterOrEqual(t, f.Stats().RestoredTokens, uint64((kills+2)*prompt))
	f.until("the blocks are removed", func() bool { return f.storedTokens("") == 0 })
}

func TestRequestsResumeWithoutAPrefill(t *testing.T) {
	long.Slow(t)
	for _, links := range []string{"auto", "tcp"} {
		if testing.Short() && links == "tcp" {
			continue
		}
		t.Run(links, func(t *testing.T) {
			cfg := tinyConfig(t)
			cfg.Links = links
			resumes(t, cfg, 300, endless, 3)
		})
	}
}

func TestRequestsArePrefilledAgainWithoutTheStore(t *testing.T) {
	for name, size := range map[string]int64{"failed": 0, "off": -1} {
		t.Run(name, func(t *testing.T) {
			cfg := tinyConfig(t)
			cfg.Workers, cfg.KVStoreBytes, cfg.NoReplace = 2, size, true
			f := start(t, cfg)
			c := f.submit(request(1, 100, endless))
			f.advance([]*client{c})
			if size == 0 {
				f.until("the prompt is saved", func() bool { return f.storedTokens("") >= 100 })
				require.NoError(t, f.store.Close())
				f.advance([]*client{c})
			}
			f.kill(0)
			f.until("the request resumes", func() bool { return len(f.eventsOf("resumed")) == 1 })
			f.advance([]*client{c})
			f.verify(c)
			require.Zero(t, f.Stats().RestoredTokens)
			require.Greater(t, f.Stats().RecomputedTokens, uint64(100))
		})
	}
}

func TestStoreSizeIsChecked(t *testing.T) {
	cfg := tinyConfig(t)
	c, err := New(cfg)
	require.NoError(t, err)
	require.Positive(t, c.Stats().KVStoreBytes)
	cfg.KVStoreBytes = 1000
	_, err = New(cfg)
	require.ErrorContains(t, err, "raise --kv-store-memory")
	cfg.KVStoreBytes = 1 << 50
	_, err = New(cfg)
	require.ErrorIs(t, err, llm.ErrNoMemory)
}
