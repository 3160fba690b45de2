package pg

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

// speedProgram times b.N operations and prints the percentiles in nanoseconds.
func speedProgram(args []string, out io.Writer) error {
	var a loopArgs
	if err := json.Unmarshal([]byte(args[0]), &a); err != nil {
		return err
	}
	n, _ := strconv.Atoi(args[1])
	ctx := context.Background()
	st, err := rendezvous.Open(ctx, "file://"+a.Dir)
	if err != nil {
		return err
	}
	w, err := Join(ctx, Config{Rank: a.Rank, Size: a.Size, Store: st, Links: a.Links})
	if err != nil {
		return err
	}
	x, y := make([]int64, max(n/8, 1)), make([]int64, max(n/8, 1))
	d := make([]time.Duration, 0, a.Steps)
	var sum time.Duration
	for i := range a.Steps + 1000 {
		if _, err := w.Barrier(ctx); err != nil {
			return err
		}
		begin := time.Now()
		if _, err := w.AllReduce(ctx, I64(y), I64(x), dtype.Sum); err != nil {
			return err
		}
		if i >= 1000 {
			d = append(d, time.Since(begin))
			sum += d[len(d)-1]
		}
	}
	slices.Sort(d)
	fmt.Fprintf(out, "speed %d %d %d\n", d[len(d)/2], d[len(d)*99/100], sum/time.Duration(len(d)))
	return w.Leave(ctx)
}

// BenchmarkAllReduce runs the ranks as processes. ns/op is the median of the slowest rank, and the 99th percentile and the mean are
// reported too.
func BenchmarkAllReduce(b *testing.B) {
	for _, l := range []string{"auto", "tcp"} {
		for _, n := range []int{2, 4} {
			for _, bytes := range []int{8, 64 << 10} {
				b.Run(fmt.Sprintf("links=%s/ranks=%d/bytes=%d", l, n, bytes), func(b *testing.B) {
					dir := b.TempDir()
					var ps []*harness.Proc
					for r := range n {
						a, _ := json.Marshal(loopArgs{Rank: r, Size: n, Dir: dir, Links: l, Steps: max(b.N, 100)})
						ps = append(ps, harness.Start(b, fmt.Sprintf("rank %d", r), "speed", []string{string(a), fmt.Sprint(bytes)}))
					}
					var p50, p99, mean float64
					for _, p := range ps {
						line, err := p.Line("speed ", time.Minute)
						require.NoError(b, err)
						var x, y, z float64
						_, err = fmt.Sscan(line, &x, &y, &z)
						require.NoError(b, err)
						p50, p99, mean = max(p50, x), max(p99, y), max(mean, z)
					}
					b.ReportMetric(p50, "ns/op")
					b.ReportMetric(p99, "p99-ns")
					b.ReportMetric(mean, "mean-ns")
				})
			}
		}
	}
}

// sharesProgram times all_reduce, reduce_scatter and reduce on the same input, one after the other in each step. It prints the median of
// each, in nanoseconds.
func sharesProgram(args []string, out io.Writer) error {
	var a loopArgs
	if err := json.Unmarshal([]byte(args[0]), &a); err != nil {
		return err
	}
	n, _ := strconv.Atoi(args[1])
	ctx := context.Background()
	st, err := rendezvous.Open(ctx, "file://"+a.Dir)
	if err != nil {
		return err
	}
	w, err := Join(ctx, Config{Rank: a.Rank, Size: a.Size, Store: st, Links: a.Links, Options: Options{Mode: a.Mode}})
	if err != nil {
		return err
	}
	x, y := make([]float32, n/4), make([]float32, n/4)
	each := []func() (Result, error){
		func() (Result, error) { return w.AllReduce(ctx, F32(y), F32(x), dtype.Sum) },
		func() (Result, error) { return w.ReduceScatter(ctx, F32(y[:len(y)/a.Size]), F32(x), dtype.Sum, nil) },
		func() (Result, error) { return w.Reduce(ctx, F32(y), F32(x), dtype.Sum, 0) },
	}
	took := make([][]time.Duration, len(each))
	for range a.Steps + 2 {
		for i, f := range each {
			if _, err := w.Barrier(ctx); err != nil {
				return err
			}
			begin := time.Now()
			if _, err := f(); err != nil {
				return err
			}
			if _, err := w.Barrier(ctx); err != nil { // without the barrier, a rank that has nothing to receive would start the next operation early
				return err
			}
			took[i] = append(took[i], time.Since(begin))
		}
	}
	fmt.Fprint(out, "shares")
	for _, d := range took {
		slices.Sort(d)
		fmt.Fprint(out, " ", d[len(d)/2].Nanoseconds())
	}
	fmt.Fprintln(out)
	return w.Leave(ctx)
}

// BenchmarkShares compares reduce_scatter and reduce with an all_reduce of the same input, which is larger than a staging buffer.
func BenchmarkShares(b *testing.B) {
	for _, l := range []string{"auto", "tcp"} {
		for _, n := range []int{2, 4} {
			for _, bytes := range []int{64 << 10, 16 << 20} {
				b.Run(fmt.Sprintf("links=%s/ranks=%d/bytes=%d", l, n, bytes), func(b *testing.B) {
					dir := b.TempDir()
					var ps []*harness.Proc
					for r := range n {
						a, _ := json.Marshal(loopArgs{Rank: r, Size: n, Dir: dir, Links: l, Mode: Raise, Steps: max(b.N, 20)})
						ps = append(ps, harness.Start(b, fmt.Sprintf("rank %d", r), "shares", []string{string(a), fmt.Sprint(bytes)}))
					}
					for r, p := range ps {
						line, err := p.Line("shares ", time.Minute)
						require.NoError(b, err)
						var all, scatter, one float64
						_, err = fmt.Sscan(line, &all, &scatter, &one)
						require.NoError(b, err)
						if r == 0 {
							b.ReportMetric(all, "ns/op")
							b.ReportMetric(scatter/all, "reduce_scatter")
							b.ReportMetric(one/all, "reduce")
						}
					}
				})
			}
		}
	}
}
