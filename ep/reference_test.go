package ep

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// onRanks runs f on every rank of a world whose ranks are goroutines.
func onRanks(t *testing.T, n int, pc pg.Config, f func(ctx context.Context, w *pg.World) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	st := rendezvous.NewMem()
	worlds := make([]*pg.World, n)
	var wg sync.WaitGroup
	for r := range n {
		wg.Go(func() {
			pc := pc
			pc.Rank, pc.Size, pc.Store = r, n, st
			var err error
			if worlds[r], err = pg.Join(ctx, pc); err == nil {
				err = f(ctx, worlds[r])
			}
			if err != nil {
				t.Errorf("rank %d: %v", r, err)
				cancel()
			}
		})
	}
	wg.Wait()
	for _, w := range worlds {
		if w != nil {
			_ = w.Close()
		}
	}
}

func encode(dt DType, x []float32) Tensor {
	t := Tensor{DType: dt}
	for _, v := range x {
		switch dt {
		case BF16:
			t.Data = binary.LittleEndian.AppendUint16(t.Data, dtype.ToBF16(v))
		case F16:
			t.Data = binary.LittleEndian.AppendUint16(t.Data, dtype.ToF16(v))
		default:
			t.Data = binary.LittleEndian.AppendUint32(t.Data, math.Float32bits(v))
		}
	}
	return t
}

// rowOf decodes one row. For FP8, scales holds the scales of all rows.
func rowOf(t Tensor, scales []float32, hidden, row int) []float32 {
	x := make([]float32, hidden)
	for i := range x {
		switch at := row*hidden + i; t.DType {
		case BF16:
			x[i] = dtype.FromBF16(As[uint16](t.Data)[at])
		case F16:
			x[i] = dtype.FromF16(As[uint16](t.Data)[at])
		case F8E4M3:
			x[i] = dtype.FromF8E4M3(t.Data[at]) * scales[row*((hidden+127)/128)+i/128]
		default:
			x[i] = As[float32](t.Data)[at]
		}
	}
	return x
}

// tagged returns an extra tensor that identifies each token and its source rank.
func tagged(rank, tokens int) (b []byte) {
	for t := range tokens {
		b = append(b, byte(rank), byte(t), byte(t>>8))
	}
	return b
}

// runExperts runs the experts on the received rows, for any layout and type. It also checks the handle's description of the rows.
func runExperts(buf *Buffer, h Handle, y Tensor) error {
	c := &buf.cfg
	counts := make([]int32, len(buf.residents))
	rows, scales, extra, results := h.XTensor(), h.Scales(), h.Extra(1), y.Data
	if c.GPU {
		rows.Data, scales, extra, y.Data = download(rows.Data), As[float32](download(bytesOf(scales))), download(extra), make([]byte, len(y.Data))
		defer gpuOf(buf).write(results, y.Data)
	}
	for row := range h.Rows() {
		src, token := int(h.RowSource()[row]), int(h.RowToken()[row])
		if src < 0 {
			continue
		}
		if c.Extra[1] > 0 && !slices.Equal(extra[3*row:][:3], tagged(src, token+1)[3*token:]) {
			return fmt.Errorf("row %d, token %d of rank %d, has the extra bytes %v", row, token, src, extra[3*row:][:3])
		}
		x, out := rowOf(rows, scales, c.Hidden, row), make([]float32, c.Hidden)
		if c.Layout != PerRank {
			expert(int(h.RowExpert()[row]), x, out)
			counts[buf.local[h.RowExpert()[row]]]++
		}
		for k := 0; k < c.TopK && c.Layout == PerRank; k++ {
			l, w := h.TopKExperts()[row*c.TopK+k], h.TopKWeights()[row*c.TopK+k]
			if l >= 0 {
				addExpert(out, buf.residents[l], x, w, F32)
				counts[l]++
			} else if w != 0 {
				return fmt.Errorf("row %d has weight %v for another rank's expert", row, w)
			}
		}
		copy(y.Data[row*c.rowBytes():], encode(c.DType, out).Data)
	}
	for i, b := range h.Blocks() {
		if c.Layout == Padded && b.Offset != i*c.blockRows(buf.size) || b.Count != int(counts[i]) {
			return fmt.Errorf("block %d is %+v, with %d rows", i, b, counts[i])
		}
	}
	if !slices.Equal(counts, h.Counts()) {
		return fmt.Errorf("counts %v, want %v", h.Counts(), counts)
	}
	return nil
}

// addExpert adds w times an expert's result, rounded to dt, to sum.
func addExpert(sum []float32, e int, x []float32, w float32, dt DType) {
	y := make([]float32, len(x))
	expert(e, x, y)
	for i, v := range rowOf(encode(dt, y), nil, len(y), 0) {
		sum[i] += float32(w * v)
	}
}

// reference computes one rank's output with plain loops. It takes two sets of ranks: those over which the tokens were routed, and the
// subset whose results came back.
func reference(c *Config, rank int, b batch, routed, returned route.Ranks) (y Tensor, missing []int32) {
	tokens := b.tokens(c.Hidden)
	x, scales := encode(c.dtype(), b.x), make([]float32, tokens*c.scales())
	if c.FP8 {
		cast := pg.F8E4M3(make([]byte, len(b.x)))
		if err := CastFP8(cast.Data, scales, x, c.Hidden, c.RoundScales); err != nil {
			panic(err)
		}
		x = cast
	}
	out := make([]float32, len(b.x))
	for t := range tokens {
		row, sum := rowOf(x, scales, c.Hidden, t), out[t*c.Hidden:][:c.Hidden]
		ids, weights := b.experts[t*c.TopK:][:c.TopK], slices.Clone(b.weights[t*c.TopK:][:c.TopK])
		owners := make([]int, c.TopK)
		var all, sent, back float32
		for k, e := range ids {
			missing, owners[k] = append(missing, -1), -1
			if e < 0 {
				continue
			}
			all += weights[k]
			owners[k] = c.Placement.Owner(int(e), routed, rank)
			if owners[k] >= 0 {
				sent += weights[k]
			}
			if owners[k] >= 0 && returned.Has(owners[k]) {
				back += weights[k]
			} else {
				missing[len(missing)-1] = e
			}
		}
		live, factor := back, float32(1)
		if c.Layout == PerRank {
			live = sent
			if c.Renormalise && back != 0 && back != sent {
				factor = sent / back
			}
		}
		for k := range weights {
			if c.Renormalise && live != all && live != 0 {
				weights[k] = float32(weights[k]*all) / live
			}
		}
		for k, e := range ids {
			if c.Layout != PerRank && owners[k] >= 0 && returned.Has(owners[k]) {
				addExpert(sum, int(e), row, weights[k], c.dtype())
			}
		}
		for _, host := range summedTogether(c, returned) {
			hostSum, used := make([]float32, c.Hidden), false
			for _, r := range host {
				if c.Layout != PerRank || !slices.Contains(owners, r) {
					continue
				}
				partial := make([]float32, c.Hidden)
				for k, e := range ids {
					if owners[k] == r {
						addExpert(partial, int(e), row, weights[k], F32)
					}
				}
				for i, v := range rowOf(encode(c.dtype(), partial), nil, c.Hidden, 0) {
					hostSum[i] += v
				}
				used = true
			}
			for i, v := range rowOf(encode(c.dtype(), hostSum), nil, c.Hidden, 0) {
				if used {
					sum[i] += float32(factor * v)
				}
			}
		}
	}
	return encode(c.dtype(), out), missing
}

// summedTogether groups the ranks whose results are added and rounded first. Without AnyOrder, each rank is a group.
func summedTogether(c *Config, ranks route.Ranks) [][]int {
	groups := make([][]int, c.Placement.Ranks)
	hosts, byHost := summedHosts.Load(c.Placement)
	for _, r := range ranks.Slots() {
		group := r
		if byHost {
			group = hosts.([]int)[r]
		}
		groups[group] = append(groups[group], r)
	}
	return slices.DeleteFunc(groups, func(g []int) bool { return g == nil })
}

func batchOf(buf *Buffer, b batch) Batch {
	in := Batch{X: encode(buf.cfg.DType, b.x), Experts: b.experts, Weights: b.weights}
	if buf.cfg.Extra[1] > 0 {
		in.Extra = [][]byte{nil, tagged(buf.rank, b.tokens(buf.cfg.Hidden))}
	}
	return in
}

func outputOf(c *Config, b batch) *Output {
	return &Output{YTensor: encode(c.dtype(), b.x), MissingExperts: make([]int32, len(b.experts))}
}

// checkOutput compares a step's output with the reference.
func checkOutput(buf *Buffer, b batch, out *Output, routed, returned route.Ranks) error {
	y, missing := reference(&buf.cfg, buf.rank, b, routed, returned)
	got := out.YTensor.Data
	if buf.cfg.GPU {
		got = download(got)
	}
	if !slices.Equal(y.Data, got) {
		return fmt.Errorf("the output differs from the reference for ranks %v, then %v", routed, returned)
	}
	if !slices.Equal(missing, out.MissingExperts) {
		return fmt.Errorf("missing experts %v, want %v", out.MissingExperts, missing)
	}
	return nil
}

// checkedStep runs a step of any layout and type, and compares it with the reference.
func checkedStep(ctx context.Context, buf *Buffer, b batch) (Report, error) {
	var routed route.Ranks
	in, out := batchOf(buf, b), outputOf(&buf.cfg, b)
	if buf.cfg.GPU {
		ctx = gpuOf(buf).move(ctx, &in, out)
	}
	rep, err := StepBatch(ctx, buf, in, func(h Handle, y Tensor) error {
		routed, _ = h.Active()
		return runExperts(buf, h, y)
	}, out)
	if err != nil {
		return rep, err
	}
	return rep, checkOutput(buf, b, out, routed, rep.Active)
}
