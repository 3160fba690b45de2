package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/testing/harness"
)

// CollectivesConfig holds the flags of serry bench collectives.
type CollectivesConfig struct {
	Ranks int      `json:"ranks"`
	Link  string   `json:"link"` // shm, tcp or rdma
	Ops   []string `json:"ops"`
	Bytes []int64  `json:"bytes"`
	DType string   `json:"dtype"` // f32 or bf16
	Turns Turns    `json:"turns"`
	Hosts int      `json:"hosts,omitempty"` // the number of network namespaces; 0 runs all ranks in this one
	Rate  string   `json:"rate,omitempty"`  // the link speed of each of those hosts
}

// CollectivesDefaults returns the default flags: every collective, from 8 bytes to 16 MiB.
func CollectivesDefaults() CollectivesConfig {
	return CollectivesConfig{
		Ranks: 2, Link: "shm", Ops: collectiveOps, Bytes: []int64{8, 1 << 10, 16 << 10, 256 << 10, 1 << 20, 16 << 20}, DType: "f32",
		Turns: Turns{Rounds: 5, For: 20 * time.Millisecond},
	}
}

// maxBufferBytes is the size of the largest buffer that can be timed.
const maxBufferBytes = 1 << 30

func (c *checks) collectives(cfg CollectivesConfig) {
	c.ranks(cfg.Ranks, 1)
	c.that(cfg.Link == "shm" || cfg.Link == "tcp" || cfg.Link == "rdma", "links", cfg.Link, "shm, tcp or rdma")
	c.that(cfg.DType == "f32" || cfg.DType == "bf16" && cfg.Ranks <= 32, "dtype", cfg.DType, "f32, or bf16 with at most 32 ranks")
	for _, op := range cfg.Ops {
		c.that(slices.Contains(collectiveOps, op) || op == opSend && cfg.Ranks > 1, "ops", op, "some of %s; send with 2 ranks or more", strings.Join(collectiveOps, ", "))
	}
	for _, n := range cfg.Bytes {
		c.that(1 <= n && n <= maxBufferBytes, "bytes", n, "sizes from 1 to 1GiB")
	}
	c.that(len(cfg.Bytes) > 0, "bytes", "", "at least one")
	c.number("hosts", cfg.Hosts, 0, max(0, cfg.Ranks))
	c.that(cfg.Rate == "" || cfg.Hosts > 1 && bitsPerSecond(cfg.Rate) > 0, "rate", cfg.Rate, "1mbit to 100gbit, with --hosts 2 or more")
	c.number("rounds", cfg.Turns.Rounds, 1, 1000)
	c.that(time.Millisecond <= cfg.Turns.For && cfg.Turns.For <= time.Minute, "turn", cfg.Turns.For, "a time from 1ms to 1m")
}

// cases returns the cases to time. An operation that can run both in place and out of place gets a case for each.
func (cfg CollectivesConfig) cases() (cs []Case) {
	for _, op := range cfg.Ops {
		for i, n := range cfg.Bytes {
			c := Case{Op: op, Bytes: n, DType: cfg.DType, Ranks: cfg.Ranks, Link: cfg.Link}
			switch op {
			case opBarrier:
				c.Bytes = 0
				if i == 0 {
					cs = append(cs, c)
				}
				continue
			case opBroadcast, opSend: // these have only one buffer
				c.InPlace = true
			case opAllReduce, opAllGather, opReduceScatter:
				cs = append(cs, c)
				c.InPlace = true
			}
			cs = append(cs, c)
		}
	}
	return cs
}

// arena returns the bytes of memory that a rank needs for the buffers of these cases. cache is the size of the last-level cache.
func arena(cs []Case, cache int64) (n int64) {
	for _, c := range cs {
		n = max(n, c.room()*c.sets(cache))
	}
	return max(n, page)
}

// Speed is the result of one case. AlgBW and BusBW are as nccl-tests define them, in 10^9 bytes per second. AlgBW is the size of the larger
// buffer divided by the mean time, and BusBW scales it to be comparable across operations and numbers of ranks.
type Speed struct {
	Who string `json:"who,omitempty"` // the library, if several are compared
	Case
	Calls int     `json:"calls"`
	P50   float64 `json:"p50_us"`
	P99   float64 `json:"p99_us"`
	Mean  float64 `json:"mean_us"`
	// InARow is the mean time of back-to-back calls without barriers. It includes any work that falls outside the timed part of a single
	// call.
	InARow float64 `json:"in_a_row_us"`
	AlgBW  float64 `json:"algbw"`
	BusBW  float64 `json:"busbw"`
	// SameP50 and SameMean are measured with the same buffers in every call. They are set only where P50 and Mean rotate the buffers to
	// keep them out of the cache.
	SameP50  float64 `json:"same_buffer_p50_us,omitempty"`
	SameMean float64 `json:"same_buffer_mean_us,omitempty"`
	// Sent is the bytes that each host's interface sent per back-to-back call, including headers and acknowledgements.
	Sent []int64 `json:"host_sent_bytes,omitempty"`
}

func micros(d time.Duration) float64 { return float64(d) / 1e3 }

func mean(ds []time.Duration) time.Duration {
	var sum time.Duration
	for _, d := range ds {
		sum += d
	}
	return sum / time.Duration(max(1, len(ds)))
}

// quantile returns the q-quantile of ds. It sorts ds in place.
func quantile(ds []time.Duration, q float64) time.Duration {
	slices.Sort(ds)
	return ds[min(len(ds)-1, int(q*float64(len(ds))))]
}

func speed(c Case, rounds []round) Speed {
	var apart, same, inARow []time.Duration
	for _, r := range rounds {
		apart, same = append(apart, r.apart...), append(same, r.same...)
		if r.inARow > 0 {
			inARow = append(inARow, r.inARow)
		}
	}
	s := Speed{Case: c, Calls: len(apart), P50: micros(quantile(apart, 0.5)), P99: micros(quantile(apart, 0.99)), Mean: micros(mean(apart)), InARow: micros(quantile(inARow, 0.5))}
	s.Sent = rounds[len(rounds)-1].sent
	s.AlgBW = float64(c.length()) / (s.Mean * 1e3)
	s.BusBW = s.AlgBW * busFactor(c.Op, c.Ranks)
	if len(same) > 0 {
		s.SameP50, s.SameMean = micros(quantile(same, 0.5)), micros(mean(same))
	}
	return s
}

// busFactor returns the factor that turns algbw into busbw, as in doc/PERFORMANCE.md of nccl-tests.
func busFactor(op string, ranks int) float64 {
	n := float64(ranks)
	switch op {
	case opAllReduce:
		return 2 * (n - 1) / n
	case opAllGather, opReduceScatter, opAllToAll:
		return (n - 1) / n
	}
	return 1
}

// Collectives times the operations of one group. It then kills a rank, and checks that the group continues.
func Collectives(ctx context.Context, o Options, cfg CollectivesConfig) (*Result, error) {
	var bad checks
	bad.collectives(cfg)
	bad.that(len(cfg.Ops) > 0, "ops", "", "at least one")
	if err := bad.err(); err != nil {
		return nil, err
	}
	res := newResult("collectives", cfg, "%d ranks, links %s, %s", cfg.Ranks, cfg.Link, cfg.DType)
	p := progress.On(o.Progress)
	defer p.Clear()
	p.Say("collectives: starting %d ranks", cfg.Ranks)
	s, err := newStage(ctx, o)
	if err != nil {
		return nil, err
	}
	defer s.close()
	if cfg.Hosts > 0 {
		network, err := harness.NewNetwork(cfg.Hosts)
		if err != nil {
			return nil, fmt.Errorf("--hosts: %w", err)
		}
		defer network.Close()
		s.hosts = network.Hosts
		res.about += fmt.Sprintf(", on %d hosts", cfg.Hosts)
		if cfg.Rate != "" {
			if err := network.Limit(bitsPerSecond(cfg.Rate)); err != nil {
				return nil, fmt.Errorf("--rate: %w", err)
			}
			res.about += " at " + cfg.Rate
		}
	}
	cache, cs := lastLevelCache(), cfg.cases()
	t, err := s.serryGo(teamGo, cfg.Ranks, cfg.Link, arena(cs, cache))
	if err != nil {
		return nil, err
	}
	if err := s.awaitRanks(waitTimeout); err != nil {
		return nil, err
	}
	var rows speeds
	for i, c := range cs {
		p.Say("collectives: %d of %d: %v", i+1, len(cs), c)
		for _, m := range play(ctx, []Case{c}, s.teams, cfg.Turns, cache) {
			rows = append(rows, speed(c, m.rounds))
		}
	}
	res.rows = rows
	if t.out == nil && cfg.Ranks > 1 {
		t.out = t.survive(ctx)
		if t.out == nil {
			res.note("rank %d was then killed, and the group continued with the other %d", cfg.Ranks-1, cfg.Ranks-1)
		}
	}
	var wrong *wrongError
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case errors.As(t.out, &wrong):
		res.violate("%s", wrong.what)
	case t.out != nil:
		return nil, t.out
	}
	res.noteThrottling()
	return res, nil
}

const teamGo = "serry-go"

// serryLinks maps the link of a case to serry's setting. "auto" uses shared memory where it can.
var serryLinks = map[string]string{"shm": "auto", "tcp": "tcp", "rdma": "rdma"}

// serryGo starts a team of n ranks that call serry from Go, using this binary.
func (s *stage) serryGo(name string, n int, link string, arena int64) (*team, error) {
	ps, err := s.startRanks(n, rankArgs{Program: "orders", Links: serryLinks[link], Stage: s.path(), Arena: arena, Team: name, NoChecksum: name == peerNoCRC, Shared: name == peerAlloc})
	return s.enlist(name, n, ps), err
}

// speeds is the result table of Collectives and Peers.
type speeds []Speed

func (rows speeds) print(w io.Writer) {
	t := newSheet("", "size", "", "calls", "p50", "p99", "mean", "back to back", "algbw", "busbw", "p50, same buffers", "bytes sent by each host")
	for _, r := range rows {
		t.add("%s\t%s\t%s\t%d\t%s\t%s\t%s\t%s\t%.2f\t%.2f\t%s\t%s", r.Op, bytesize.Text(r.Bytes), optional(r.InPlace, "in place"), r.Calls,
			microText(r.P50), microText(r.P99), microText(r.Mean), microText(r.InARow), r.AlgBW, r.BusBW,
			optional(r.SameP50 > 0, "%s", microText(r.SameP50)), strings.Trim(fmt.Sprint(r.Sent), "[]"))
	}
	t.print(w)
	fmt.Fprintln(w, "  algbw and busbw in GB/s, as nccl-tests define them")
}

func microText(us float64) string { return short(time.Duration(us * 1e3)) }
