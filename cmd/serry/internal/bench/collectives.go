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

// CollectivesConfig is what to time.
type CollectivesConfig struct {
	Ranks int      `json:"ranks"`
	Link  string   `json:"link"` // shm, tcp
	Ops   []string `json:"ops"`
	Bytes []int64  `json:"bytes"`
	DType string   `json:"dtype"` // f32, bf16
	Turns Turns    `json:"turns"`
	Hosts int      `json:"hosts,omitempty"` // network namespaces; 0: all ranks are in ours
	Rate  string   `json:"rate,omitempty"`  // of their cables
}

// CollectivesDefaults has every operation, from 8 bytes to 16 MiB.
func CollectivesDefaults() CollectivesConfig {
	return CollectivesConfig{
		Ranks: 2, Link: "shm", Ops: collectiveOps, Bytes: []int64{8, 1 << 10, 16 << 10, 256 << 10, 1 << 20, 16 << 20}, DType: "f32",
		Turns: Turns{Rounds: 5, For: 20 * time.Millisecond},
	}
}

// longest is the largest buffer that is timed.
const longest = 1 << 30

func (c *checks) collectives(cfg CollectivesConfig) {
	c.ranks(cfg.Ranks, 1)
	c.that(cfg.Link == "shm" || cfg.Link == "tcp" || cfg.Link == "rdma", "links", cfg.Link, "shm, tcp or rdma")
	c.that(cfg.DType == "f32" || cfg.DType == "bf16" && cfg.Ranks <= 32, "dtype", cfg.DType, "f32, or bf16 with at most 32 ranks")
	for _, op := range cfg.Ops {
		c.that(slices.Contains(collectiveOps, op) || op == opSend && cfg.Ranks > 1, "ops", op, "some of %s; send with 2 ranks or more", strings.Join(collectiveOps, ", "))
	}
	for _, n := range cfg.Bytes {
		c.that(1 <= n && n <= longest, "bytes", n, "sizes from 1 to 1GiB")
	}
	c.that(len(cfg.Bytes) > 0, "bytes", "", "at least one")
	c.number("hosts", cfg.Hosts, 0, max(0, cfg.Ranks))
	c.that(cfg.Rate == "" || cfg.Hosts > 1 && bitsPerSecond(cfg.Rate) > 0, "rate", cfg.Rate, "1mbit to 100gbit, with --hosts 2 or more")
	c.number("rounds", cfg.Turns.Rounds, 1, 1000)
	c.that(time.Millisecond <= cfg.Turns.For && cfg.Turns.For <= time.Minute, "turn", cfg.Turns.For, "a time from 1ms to 1m")
}

// cases lists what there is to time. Where an operation has a form in place and another one, both are cases of their own.
func (cfg CollectivesConfig) cases() (cs []Case) {
	for _, op := range cfg.Ops {
		for i, n := range cfg.Bytes {
			c := Case{Op: op, Bytes: n, DType: cfg.DType, Ranks: cfg.Ranks, Link: cfg.Link}
			switch op {
			case opBarrier:
				if c.Bytes = 0; i == 0 {
					cs = append(cs, c)
				}
				continue
			case opBroadcast, opSend: // have one buffer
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

// arena is the memory that a rank needs for the buffers of these cases.
func arena(cs []Case, cache int64) (n int64) {
	for _, c := range cs {
		n = max(n, c.room()*c.sets(cache))
	}
	return max(n, page)
}

// Speed is how long an operation took. GB/s are 10^9 bytes per second, of the mean, as nccl-tests define them: algbw is the length
// of the longer buffer by the time, and busbw is made to be comparable between operations and numbers of ranks.
type Speed struct {
	Who string `json:"who,omitempty"` // where there are several
	Case
	Calls int     `json:"calls"`
	P50   float64 `json:"p50_us"`
	P99   float64 `json:"p99_us"`
	Mean  float64 `json:"mean_us"`
	// InARow is the mean without barriers between the calls: it has what a call leaves to be done after it, or before it is timed.
	InARow float64 `json:"in_a_row_us"`
	AlgBW  float64 `json:"algbw"`
	BusBW  float64 `json:"busbw"`
	// The same if all calls use the same buffers, where P50 and Mean are of buffers that are not in the cache.
	SameP50  float64 `json:"same_buffer_p50_us,omitempty"`
	SameMean float64 `json:"same_buffer_mean_us,omitempty"`
	// Sent is what the interface of each host sent for a call in a row, headers and acknowledgements too.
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

// quantile of durations, which it sorts.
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

// busFactor is what nccl-tests multiply algbw with (doc/PERFORMANCE.md there).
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

// Collectives times operations of one group, then kills a rank and looks whether the group goes on.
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
	if err := s.report(patience); err != nil {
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
		if t.out = t.survive(ctx); t.out == nil {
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

// serryLinks is what serry calls the links of a case: it takes shared memory where it can.
var serryLinks = map[string]string{"shm": "auto", "tcp": "tcp", "rdma": "rdma"}

// serryGo starts ranks of this program.
func (s *stage) serryGo(name string, n int, link string, arena int64) (*team, error) {
	ps, err := s.founders(n, rankArgs{Program: "orders", Links: serryLinks[link], Stage: s.path(), Arena: arena, Team: name, NoChecksum: name == peerNoCRC, Shared: name == peerAlloc})
	return s.enlist(name, n, ps), err
}

// speeds are the rows of collectives.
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
