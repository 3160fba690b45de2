package collectives_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

const (
	sendOnlyRanks = 3
	sendOnlyPart  = 1<<20 + 12
)

// sendOnly connects Comms through Member.Send and Comm.Frame alone, as a program without Config.Regions does.
type sendOnly struct {
	t          *testing.T
	comms      []*collectives.Comm
	links      [sendOnlyRanks][sendOnlyRanks][]device.Frame
	seq        uint64
	full       int
	delivering bool
}

func newSendOnly(t *testing.T, hosts []uint64, id plan.ID) *sendOnly {
	w := &sendOnly{t: t}
	shape := collectives.Shape{Size: sendOnlyRanks, SlotBytes: 4 << 20, Depth: 1, Lanes: 2}
	var memory, words [sendOnlyRanks][]byte
	for r := range memory {
		memory[r], words[r] = make([]byte, shape.Bytes()+1<<20), make([]byte, collectives.WordsBytes)
	}
	for r := range memory {
		var members []collectives.Member
		for q, host := range hosts {
			m := collectives.Member{Rank: q, Slot: q, Inc: 1, Host: host, Cores: 1}
			m.Costs = plan.Costs{Hop: 20, Copy: 0.03, Reduce: 0.03, Latency: 2000, Message: 100, Byte: 0.3, Wire: 0.3}
			if host == hosts[r] {
				m.Arena = memory[q]
			}
			if q != r {
				m.Send = func(f *device.Frame) error { return w.send(r, q, f) }
			}
			members = append(members, m)
		}
		arena, err := collectives.NewArena(memory[r], func(int) error { return nil }, shape)
		require.NoError(t, err)
		c, err := collectives.New(collectives.Config{
			Group: 1, Rank: r, Slots: []int{0, 1, 2}, Arena: arena, Words: words[hosts[r]], Shape: shape, Retain: collectives.DefaultRetain, Plan: id,
		}, 1, 0, members)
		require.NoError(t, err)
		w.comms = append(w.comms, c)
	}
	return w
}

// send encodes and decodes the header as a real link does, and has room for two frames.
func (w *sendOnly) send(from, to int, f *device.Frame) error {
	require.False(w.t, w.delivering, "Send was called from Frame")
	require.Contains(w.t, []wire.Kind{wire.KindData, wire.KindHold, wire.KindDone, wire.KindStep}, f.Kind)
	if len(w.links[from][to]) == 2 {
		w.full++
		return device.ErrFull
	}
	b, g := make([]byte, wire.Size), device.Frame{Payload: slices.Clone(f.Payload)}
	f.Put(b, f.Payload, false)
	require.NoError(w.t, g.Parse(b))
	w.links[from][to] = append(w.links[from][to], g)
	return nil
}

// run runs one operation, or one half of a pair, on all ranks. A rank that is done calls End, and does not step again.
func (w *sendOnly) run(op func(rank int) *collectives.Op) {
	ops := map[int]*collectives.Op{}
	for r, c := range w.comms {
		ops[r] = op(r)
		if r == 0 && ops[r].Phase == 0 {
			w.seq++
		}
		require.NoError(w.t, c.Start(ops[r], w.seq, c.Current()))
	}
	for turn, deadline := 0, time.Now().Add(time.Minute); len(ops) > 0; turn++ {
		require.True(w.t, time.Now().Before(deadline), "operation %d is stuck", w.seq)
		for r, c := range w.comms {
			if r == 1 && turn%8 != 0 { // a slow rank
				continue
			}
			if o := ops[r]; o != nil {
				st := c.Step(o, true)
				require.NoError(w.t, o.Err)
				if st == collectives.Done {
					o.End()
					delete(ops, r)
				}
			}
			w.delivering = true
			for from := range w.links {
				for _, f := range w.links[from][r] {
					c.Frame(from, &f)
				}
				w.links[from][r] = nil
			}
			w.delivering = false
		}
	}
}

// int32s returns n bytes whose element i is first + i*step.
func int32s(n, first, step int) []byte {
	b := make([]byte, n)
	for i := range n / 4 {
		binary.LittleEndian.PutUint32(b[4*i:], uint32(first+i*step))
	}
	return b
}

func TestMembersWithOnlySend(t *testing.T) {
	long.Slow(t)
	const n, all = sendOnlyPart, sendOnlyRanks * sendOnlyPart
	sizes := []int{n, n, n}
	in := [][]byte{int32s(all, 1, 1), int32s(all, 2, 3), int32s(all, 3, 5)}
	sum := int32s(all, 6, 9)
	column := func(r int) []byte { return slices.Concat(in[0][r*n:][:n], in[1][r*n:][:n], in[2][r*n:][:n]) }
	for _, hosts := range [][]uint64{{0, 1, 2}, {0, 1, 0}} {
		for _, id := range []plan.ID{0, plan.OneShot} {
			t.Run(fmt.Sprint(hosts, id), func(t *testing.T) {
				w := newSendOnly(t, hosts, id)
				check := func(op collectives.Op, want func(rank int) []byte) {
					out := make([][]byte, sendOnlyRanks)
					w.run(func(r int) *collectives.Op {
						o := op
						out[r] = make([]byte, all)
						switch o.Kind {
						case collectives.Exchange:
							o.Fill = func(to int, dst []byte) { copy(dst, in[r][to*n:]) }
							o.Take = func(parts [][]byte) error { out[r] = slices.Concat(parts...); return nil }
						case collectives.AllGather:
							o.DType, o.In, o.Out = dtype.I32, in[r][:n], out[r]
						default:
							o.DType, o.In, o.Out = dtype.I32, in[r], out[r]
						}
						return &o
					})
					for r := range out {
						require.True(t, bytes.Equal(want(r), out[r]), "%v on rank %d", op.Kind, r)
					}
				}
				type call = collectives.Call
				check(collectives.Op{Call: call{Kind: collectives.AllReduce, Reduce: dtype.Sum}}, func(int) []byte { return sum })
				check(collectives.Op{Call: call{Kind: collectives.AllGather, OutParts: sizes}}, func(int) []byte { return column(0) })
				check(collectives.Op{Call: call{Kind: collectives.AllToAll, InParts: sizes, OutParts: sizes}}, column)
				check(collectives.Op{Call: call{Kind: collectives.Broadcast, Root: 2}}, func(int) []byte { return in[2] })
				exchange := call{Kind: collectives.Exchange, InParts: sizes}
				check(collectives.Op{Call: exchange}, column)
				check(collectives.Op{Call: exchange, Provisional: true}, column)
				check(collectives.Op{Call: exchange, Phase: 1}, column)
				require.Positive(t, w.full)
			})
		}
	}
}
