package ep

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

type overlapArgs struct {
	Rank        int
	Dir, Listen string
	Layout      Layout
}

// BenchmarkOverlap measures how much of a step travels while the program works, on 2 hosts of 2 ranks at 1 Gbit/s.
// It needs root, and ignores b.N.
func BenchmarkOverlap(b *testing.B) {
	for name, layout := range map[string]Layout{"Flat": Flat, "PerRank": PerRank} {
		b.Run(name, func(b *testing.B) {
			network, err := harness.NewNetwork(2)
			if err != nil {
				b.Skip(err)
			}
			defer network.Close()
			require.NoError(b, network.Limit(1e9))
			var ranks []*harness.Proc
			a := overlapArgs{Dir: b.TempDir(), Layout: layout}
			for a.Rank = range 4 {
				host := network.Hosts[a.Rank/2]
				a.Listen = host.IP
				args := []string{string(must(json.Marshal(a)))}
				ranks = append(ranks, harness.Start(b, fmt.Sprint("rank ", a.Rank), "overlap", args, host.In()))
			}
			must(ranks[0].Wait(10 * time.Minute))
			for _, line := range ranks[0].Lines() {
				value, unit, _ := strings.Cut(line, " ")
				b.ReportMetric(must(strconv.ParseFloat(value, 64)), unit)
			}
			b.ReportMetric(0, "ns/op")
		})
	}
}

// overlapRank is one rank of BenchmarkOverlap.
type overlapRank struct {
	ctx   context.Context
	world *pg.World
	buf   *Buffer
	in    Batch
	out   Output
}

func (r *overlapRank) start() Handle { return must(r.buf.StartDispatchBatch(r.ctx, r.in)) }

// compute receives the rows, lets the experts sleep, and starts the combine.
func (r *overlapRank) compute(h Handle, experts time.Duration) Handle {
	must(0, h.Recv(r.ctx))
	time.Sleep(experts)
	must(0, h.StartCombineTensor(r.ctx, h.XTensor(), nil))
	return h
}

func (r *overlapRank) finish(h Handle) {
	must(h.Result(r.ctx, &r.out))
	h.Release()
}

// seconds returns how long f takes on the slowest rank.
func (r *overlapRank) seconds(f func()) float64 {
	must(r.world.Barrier(r.ctx))
	begin := time.Now()
	f()
	must(r.world.Barrier(r.ctx))
	return time.Since(begin).Seconds()
}

// received returns the bytes that this host has got from the other, while no rank is in a call of the Buffer.
func (r *overlapRank) received() (n float64) {
	must(r.world.Barrier(r.ctx))
	for line := range strings.Lines(string(must(os.ReadFile("/proc/self/net/dev")))) {
		if name, counters, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(name) != "lo" {
			n += must(strconv.ParseFloat(strings.Fields(counters)[0], 64))
		}
	}
	must(r.world.Barrier(r.ctx))
	return n
}

// percentBefore returns the share of a half's bytes that arrive before a late wait.
func (r *overlapRank) percentBefore(start, wait func()) float64 {
	before := r.received()
	start()
	time.Sleep(3 * time.Second)
	early := r.received()
	wait()
	return 100 * (early - before) / (r.received() - before)
}

// pipeline takes two batches through the layers. One batch's combine and next dispatch travel while the experts
// compute the other. Those pause once, after the given share of their time, so that the dispatch can start.
func (r *overlapRank) pipeline(layers int, experts time.Duration, share float64) {
	first := time.Duration(share * float64(experts))
	this, other := r.start(), r.start()
	for turn := range 2 * layers {
		must(0, this.Recv(r.ctx))
		time.Sleep(first)
		if turn > 0 {
			r.finish(other)
		}
		if turn > 0 && turn < 2*layers-1 {
			other = r.start()
		}
		this, other = other, r.compute(this, experts-first)
	}
	r.finish(other)
}

func overlapProgram(args []string, out io.Writer) error {
	const tokens, hidden, topK, experts, layers = 1024, 7168, 8, 256, 8
	var a overlapArgs
	must(0, json.Unmarshal([]byte(args[0]), &a))
	ctx := context.Background()
	r := &overlapRank{ctx: ctx, out: Output{YBF16: make([]uint16, tokens*hidden)}}
	r.world = must(pg.Join(ctx, pg.Config{Rank: a.Rank, Size: 4, Listen: a.Listen,
		Store: must(rendezvous.Open(ctx, "file://"+a.Dir)), Options: pg.Options{AnyOrder: true}}))
	cfg := Config{Experts: experts, TopK: topK, Hidden: hidden, DType: BF16, Replicas: 1, Layout: a.Layout}
	r.buf = must(New(ctx, r.world.Group, cfg))
	r.in = Batch{X: pg.BF16(make([]uint16, tokens*hidden)), Weights: slices.Repeat([]float32{1}, tokens*topK)}
	for range tokens * topK {
		r.in.Experts = append(r.in.Experts, rand.Int32N(experts))
	}
	r.pipeline(1, 0, 0)

	var h Handle
	dispatch := r.seconds(func() { h = must(r.buf.DispatchBatch(ctx, r.in)) })
	combine := r.seconds(func() { r.finish(r.compute(h, 0)) })
	fmt.Fprintln(out, dispatch+combine, "s/step")
	fmt.Fprintln(out, r.percentBefore(func() { h = r.start() }, func() { must(0, h.Recv(ctx)) }), "%-before-Recv")
	fmt.Fprintln(out, r.percentBefore(func() { r.compute(h, 0) }, func() { r.finish(h) }), "%-before-Result")

	work := time.Duration((dispatch + combine) * float64(time.Second))
	serial := r.seconds(func() {
		for range 2 * layers {
			r.finish(r.compute(r.start(), work))
		}
	})
	pipelined := r.seconds(func() { r.pipeline(layers, work, combine/(dispatch+combine)) })
	fmt.Fprintln(out, pipelined/serial, "pipelined/serial")
	whole := r.seconds(func() { r.pipeline(layers, work, 1) })
	fmt.Fprintln(out, whole/serial, "unpaused/serial")
	return r.world.Leave(ctx)
}
