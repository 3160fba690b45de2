package cluster

import (
	"slices"
	"testing"

	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/source"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

func embeddedConfig(t *testing.T) Config {
	m, err := source.Local("../../weights/model.safetensors")
	require.NoError(t, err)
	return Config{Model: m, Workers: 4, Replicas: 2, Links: "auto", Rows: 16, PrefillRows: 8, KVBytes: 32 << 20, StallTimeout: patience}
}

// settled waits until the placement survives a failure and no expert is being copied.
func (f *fixture) settled() {
	f.t.Helper()
	f.until("the placement has settled", func() bool { p := f.Stats().Placement; return p.SurvivesFailure && !p.Busy })
}

// twoKills kills a worker, waits for the repair and kills another. Streams are open at both kills, and no replacement starts.
func twoKills(t *testing.T, cfg Config) {
	cfg.NoReplace = true
	f := start(t, cfg)
	f.settled()
	before := f.Stats().Workers
	var clients []*client
	for _, rank := range []int{0, 2} {
		var open []*client
		for i := range 4 {
			open = append(open, f.submit(request(uint64(rank+i), 3+2*i, 400)))
		}
		f.advance(open)
		f.kill(rank)
		f.advance(open)
		for _, c := range open[1:] {
			c.cancel()
		}
		clients = append(clients, open...)
		if rank == 0 {
			f.until("the repair", func() bool { return len(f.eventsOf("repaired")) == 1 })
			t.Logf("repaired in %.0f ms", f.eventsOf("repaired")[0].Millis)
		}
	}
	f.verify(clients...)
	require.NoError(t, f.Health())
	require.False(t, f.Stats().Placement.SurvivesFailure, "two workers have too few slots for two replicas")
	require.Len(t, f.eventsOf("degraded"), 2)
	require.NotEmpty(t, f.eventsOf("takeover"))
	require.Len(t, f.eventsOf("worker_started"), 4)
	require.Empty(t, f.eventsOf("paused"))
	for _, rank := range []int{1, 3} {
		require.Equal(t, before[rank].StorageReads, f.Stats().Workers[rank].StorageReads, "rank %d got its new experts from peers", rank)
	}
}

// replacementFetches replaces a worker of an idle cluster, and then makes the replacement's copies the only ones of some experts.
func replacementFetches(t *testing.T, cfg Config) {
	f := start(t, cfg)
	f.settled()
	require.Equal(t, cfg.Model.Layers*cfg.Model.Experts/2, f.Stats().Workers[1].StorageReads)
	f.kill(1)
	f.allReady()
	f.until("the replacement has experts", func() bool { return f.Stats().Workers[1].Experts > 0 })
	f.settled()
	f.holdReplacements()
	f.kill(0)
	clients := []*client{f.submit(request(1, 12, 400)), f.submit(request(2, 7, 400))}
	f.advance(clients)
	f.verify(clients...)
	f.until("the replacement reports its load", func() bool { return slices.Max(slices.Concat(f.ExpertLoads()[1]...)) > 0 })
	require.Zero(t, f.Stats().Workers[1].StorageReads)
	require.Empty(t, f.eventsOf("paused"))
}

func TestTwoKillsWithARepairBetween(t *testing.T) {
	long.Slow(t)
	twoKills(t, embeddedConfig(t))
}

func TestReplacementFetchesItsExperts(t *testing.T) {
	long.Slow(t)
	cfg := embeddedConfig(t)
	cfg.Links = "tcp"
	replacementFetches(t, cfg)
}

// A prompt that repeats one token loads a few experts only, so that the placement changes.
func TestRebalancingChangesNoBit(t *testing.T) {
	long.Slow(t)
	cfg := tinyConfig(t)
	cfg.RebalanceEvery = 20
	f := start(t, cfg)
	f.settled()
	version := f.Stats().Placement.Version
	c := f.submit(openai.Request{Prompt: slices.Repeat([]int32{7}, 1000), MaxTokens: endless, TopP: 1})
	f.until("experts have moved", func() bool { return f.Stats().Placement.Version > version })
	f.advance([]*client{c})
	f.verify(c)
	require.Empty(t, f.eventsOf("degraded"))
	require.Empty(t, f.eventsOf("paused"))
}
