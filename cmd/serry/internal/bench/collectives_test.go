package bench

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestCollectives(t *testing.T) {
	long.Slow(t)
	for _, c := range []struct {
		ranks       int
		link, dtype string
		bytes       []int64
	}{{2, "shm", "f32", []int64{8, 1 << 20}}, {3, "shm", "bf16", []int64{5000}}, {3, "tcp", "f32", []int64{100}}, {1, "shm", "f32", []int64{8}}} {
		t.Run(c.link+"/"+c.dtype, func(t *testing.T) {
			cfg := CollectivesDefaults()
			cfg.Ranks, cfg.Link, cfg.DType, cfg.Bytes = c.ranks, c.link, c.dtype, c.bytes
			cfg.Turns = Turns{Rounds: 1, For: time.Millisecond}
			r, err := Collectives(t.Context(), options(t), cfg)
			clean(t, r, err)
			require.Len(t, r.Notes, min(1, c.ranks-1), "the group goes on without one")
			b, err := json.Marshal(r)
			require.NoError(t, err)
			var doc struct{ Rows []map[string]any }
			require.NoError(t, json.Unmarshal(b, &doc))
			require.Len(t, doc.Rows, 8*len(c.bytes)+1)
			for _, row := range doc.Rows {
				for _, key := range []string{"p50_us", "p99_us", "mean_us", "in_a_row_us"} {
					require.Positive(t, row[key], "%v", row)
				}
				require.Equal(t, row["bytes"] == float64(1<<20), row["same_buffer_p50_us"] != nil)
				require.Equal(t, c.link, row["link"])
			}
		})
	}
}

func TestCollectivesOnHosts(t *testing.T) {
	harness.Hosts(t, 1) // or it is skipped
	const n = 256 << 10
	cfg := CollectivesDefaults()
	cfg.Ranks, cfg.Hosts, cfg.Rate, cfg.Ops, cfg.Bytes = 4, 2, "400mbit", []string{opBroadcast, opSend}, []int64{n}
	cfg.Turns = Turns{Rounds: 1, For: time.Millisecond}
	r, err := Collectives(t.Context(), options(t), cfg)
	clean(t, r, err)
	broadcast, send := r.rows.(speeds)[0], r.rows.(speeds)[1]
	require.Len(t, broadcast.Sent, 2)
	require.GreaterOrEqual(t, broadcast.Sent[0], int64(n))
	require.Less(t, broadcast.Sent[0], int64(4*n), "for one call")
	require.Less(t, broadcast.Sent[1], broadcast.Sent[0])
	require.Less(t, send.Sent[0], int64(n/10), "ranks 0 and 1 have one host")
	require.Greater(t, broadcast.InARow, 0.9*n*8/400, "no machine is faster than its cable")
}

func TestRanksObeyTheEnvironment(t *testing.T) {
	t.Setenv("SERRY_DEPTH", "deep")
	_, err := Collectives(t.Context(), options(t), CollectivesDefaults())
	require.ErrorContains(t, err, "SERRY_DEPTH")
}

func TestSharing(t *testing.T) {
	long.Slow(t)
	c := SharingDefaults()
	c.Late, c.Rounds = 50*time.Millisecond, 1
	r, err := Sharing(t.Context(), options(t), c)
	clean(t, r, err)
	require.Len(t, r.Figures, 3)
	for _, b := range r.Figures {
		require.Positive(t, b.Measured, b.What)
	}
}

// The last to enter and the last to return, which may be different ranks.
func TestDurations(t *testing.T) {
	took, inARow, err := durations([][]reading{{{10, 25}, {100, 130}}, {{12, 20}, {90, 101}}})
	require.NoError(t, err)
	require.EqualValues(t, (130-10)/2, inARow)
	require.Equal(t, []time.Duration{13, 30}, took)
	_, _, err = durations([][]reading{{{10, 25}}, {{26, 25}}})
	require.ErrorContains(t, err, "different clocks")
}

func TestCases(t *testing.T) {
	c := CollectivesDefaults()
	c.Ranks, c.Bytes = 4, []int64{8, 16 << 20}
	cs := c.cases()
	require.Len(t, cs, 2*8+1)
	require.Equal(t, Case{Op: opAllGather, Bytes: 8, DType: "f32", Ranks: 4, Link: "shm"}, cs[4])
	require.EqualValues(t, 16, cs[4].length(), "an element from each")
	const cache = 32 << 20
	for _, c := range cs {
		n := c.sets(cache)
		if c.Bytes < large {
			require.EqualValues(t, 1, n)
			continue
		}
		require.GreaterOrEqual(t, n*c.used()*4, int64(4*cache), "%v", c)
		require.Greater(t, n, int64(1), "they rotate")
		require.LessOrEqual(t, n*c.room(), arena(cs, cache))
	}
}

func TestBandwidths(t *testing.T) {
	r := []round{{apart: []time.Duration{time.Millisecond, 3 * time.Millisecond}, inARow: time.Millisecond}}
	s := speed(Case{Op: opAllReduce, Bytes: 4 << 20, DType: "f32", Ranks: 4}, r)
	require.InDelta(t, 2.097, s.AlgBW, 0.001, "of the mean, in 10^9 bytes")
	require.InDelta(t, 1.5*2.097, s.BusBW, 0.001)
	require.InDelta(t, 0.75, busFactor(opAllToAll, 4), 1e-9)
	require.InDelta(t, 1, busFactor(opBroadcast, 4), 1e-9)
}

func TestCollectivesRefuses(t *testing.T) {
	for want, change := range map[string]func(c *CollectivesConfig){
		"--links auto: want shm, tcp or rdma":  func(c *CollectivesConfig) { c.Link = "auto" },
		"--ops allreduce: want some of all_":   func(c *CollectivesConfig) { c.Ops = []string{"allreduce"} },
		"--ops : want at least one":            func(c *CollectivesConfig) { c.Ops = nil },
		"--bytes 0: want sizes from 1":         func(c *CollectivesConfig) { c.Bytes = []int64{8, 0} },
		"--dtype f64: want f32, or bf16":       func(c *CollectivesConfig) { c.DType = "f64" },
		"--hosts 3: want a number from 0 to 2": func(c *CollectivesConfig) { c.Hosts = 3 },
		"--rate 1GB: want 1mbit to":            func(c *CollectivesConfig) { c.Hosts, c.Rate = 2, "1GB" },
		"--rate 1gbit: want":                   func(c *CollectivesConfig) { c.Rate = "1gbit" },
		"--rounds 0: want a number from 1":     func(c *CollectivesConfig) { c.Turns.Rounds = 0 },
		"--turn 0s: want a time from 1ms":      func(c *CollectivesConfig) { c.Turns.For = 0 },
		"--ranks 0: want a number from 1 to ":  func(c *CollectivesConfig) { c.Ranks = 0 },
	} {
		cfg := CollectivesDefaults()
		change(&cfg)
		_, err := Collectives(context.Background(), Options{}, cfg)
		require.ErrorContains(t, err, want)
	}
	var s sizes
	require.NoError(t, s.Set("8, 64KiB,1MiB"))
	require.Equal(t, sizes{8, 64 << 10, 1 << 20}, s)
	require.Equal(t, "8B,64KiB,1MiB", s.String())
	require.Error(t, s.Set("8,,9"))
}
