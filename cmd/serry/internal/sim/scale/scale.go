// Package scale runs the operations of production among up to 1,024 ranks, each a host of its own, over device/sim, and compares
// their time and messages with the lower bounds.
//
// The model is that of the bounds (Chan, Heimlich, Purkayastha and van de Geijn, "Collective communication: theory, practice, and
// experience", 2007): one port, full duplex. A frame of n bytes takes the sender's port for Message + n Byte, and Latency later the
// receiver's for as long; so do the request and the response of a read. Sums and copies take no time, here and in the bounds.
package scale

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"
)

// Row is the measurement of one operation, from the moment when all ranks call it until the last one returns. That includes the completion
// hop, if the operation has one.
type Row struct {
	Op       string        `json:"op"`
	Ranks    int           `json:"ranks"`
	Bytes    int           `json:"bytes"` // the requested size of all parts together; each part has at least one element
	Plan     plan.ID       `json:"plan"`
	Time     time.Duration `json:"ns"`
	Bound    time.Duration `json:"bound_ns"`
	Messages int           `json:"messages"`       // the number of messages that the busiest rank sent
	Rounds   int           `json:"bound_messages"` // ceil(log2 ranks)
}

// Ratio returns the time as a multiple of its lower bound.
func (r *Row) Ratio() float64 { return float64(r.Time) / float64(r.Bound) }

var kinds = []collectives.Kind{collectives.Barrier, collectives.AllReduce, collectives.AllGather, collectives.ReduceScatter,
	collectives.Broadcast, collectives.AllToAll}

// Measure runs each operation at each size among two or more ranks, and checks the results.
func Measure(ctx context.Context, costs plan.Costs, ranks int, sizes []int) (rows []Row, err error) {
	w, err := newWorld(costs, ranks)
	if err != nil {
		return nil, err
	}
	for i, bytes := range sizes {
		for _, kind := range kinds {
			if kind == collectives.Barrier && i > 0 {
				continue
			}
			row, err := w.measure(ctx, kind, bytes)
			if err != nil {
				return rows, fmt.Errorf("%v of %d bytes among %d ranks: %w", kind, bytes, ranks, err)
			}
			rows = append(rows, row)
		}
	}
	return rows, nil
}

func (w *world) measure(ctx context.Context, kind collectives.Kind, bytes int) (Row, error) {
	p := len(w.ranks)
	n, part := max(bytes/4, 1)*4, max(bytes/4/p, 1)*4
	parts := slices.Repeat([]int{part}, p)
	call := collectives.Call{Kind: kind, DType: dtype.I32, Reduce: dtype.Sum}
	in, out, want, moved := n, n, 1, (p-1)*part // moved is the least number of bytes that must pass through one port
	switch kind {
	case collectives.Barrier:
		in, out, moved = 0, 0, 0
	case collectives.AllReduce:
		want, moved = p, 2*(p-1)*n/p
	case collectives.Broadcast:
		moved = n
	case collectives.AllGather:
		in, out, call.OutParts = part, p*part, parts
	case collectives.ReduceScatter:
		in, out, want, call.InParts = p*part, part, p, parts
	case collectives.AllToAll:
		in, out, call.InParts, call.OutParts = p*part, p*part, parts, parts
	}
	call.In = filled(in, 1)
	row := Row{Op: kind.String(), Ranks: p, Bytes: bytes, Rounds: bits.Len(uint(p - 1))}
	row.Bound = max(1, time.Duration(float64(row.Rounds)*(w.costs.Latency+w.costs.Message)+float64(moved)*w.costs.Byte))
	var err error
	if row.Time, err = w.run(ctx, call, out); err != nil {
		return row, err
	}
	result := string(filled(out, want))
	for _, r := range w.ranks {
		if !r.done || string(r.out) != result {
			return row, fmt.Errorf("rank %d has not got the result", r.rank)
		}
		row.Plan, _ = r.op.Plan()
		row.Messages = max(row.Messages, r.sent)
	}
	return row, nil
}

func filled(bytes, x int) []byte {
	return slices.Repeat(binary.LittleEndian.AppendUint32(nil, uint32(x)), bytes/4)
}
