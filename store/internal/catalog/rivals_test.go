package catalog

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

// statuses begins a put of blocks, and returns its wait and its results.
func (b *promptBed) statuses(rank int, p Put, blocks ...int) (wait Wait, results []protocol.Status) {
	var out codec.Encoder
	p.Keys, p.Urgency = b.keys(blocks, 0), Demand
	wait, _ = b.c.Begin(b.ranks[rank], &p, &out)
	for d := (codec.Decoder{Rest: out}); len(d.Rest) > 0; {
		results = append(results, protocol.Status(d.U8()))
		if results[len(results)-1] == protocol.OK {
			new(protocol.Layout).Decode(&d, nil)
		}
	}
	return wait, results
}

func TestPutWaitsForItsRival(t *testing.T) {
	const ok, later, exists = protocol.OK, protocol.Later, protocol.Exists
	end := func(b *promptBed, action protocol.Action) {
		b.c.Commit(b.ranks[0], 1, &Ending{Action: action, Checksums: []uint32{0}})
	}
	for name, test := range map[string]struct {
		before func(b *promptBed)
		put    Put
		blocks []int
		want   []protocol.Status // nil if it waits
	}{
		"while that runs":     {blocks: []int{0}},
		"after its commit":    {before: func(b *promptBed) { end(b, protocol.Publish) }, blocks: []int{0}, want: []protocol.Status{exists}},
		"after its abort":     {before: func(b *promptBed) { end(b, protocol.Abort) }, blocks: []int{0}, want: []protocol.Status{ok}},
		"after its death":     {before: func(b *promptBed) { b.c.Clients.Close(b.ranks[0]) }, blocks: []int{0}, want: []protocol.Status{ok}},
		"once that is old":    {before: func(b *promptBed) { b.c.Advance(b.now + RivalTime) }, blocks: []int{0}, want: []protocol.Status{ok}},
		"with open puts":      {before: func(b *promptBed) { b.statuses(1, Put{Hold: 3}, 1) }, blocks: []int{0}, want: []protocol.Status{ok}},
		"as an upsert":        {put: Put{Options: protocol.PutOptions{Replace: true}}, blocks: []int{0}, want: []protocol.Status{ok}},
		"after its own limit": {put: Put{IgnoreRivals: true}, blocks: []int{0}, want: []protocol.Status{ok}},
		"beside other keys":   {blocks: []int{1, 0, 2}, want: []protocol.Status{ok, later, ok}},
	} {
		t.Run(name, func(t *testing.T) {
			b := newPromptBed(t, Policy{}, 1, 16)
			b.statuses(0, Put{Hold: 1}, 0)
			if test.before != nil {
				test.before(b)
			}
			test.put.Hold = 2
			wait, results := b.statuses(1, test.put, test.blocks...)
			require.Equal(t, test.want, results)
			require.Equal(t, test.want == nil, wait == Contended)
		})
	}
}

// If all keys got Later, their client would send them again without a pause.
func TestPutBehindARivalWaitsForSpace(t *testing.T) {
	b := newPromptBed(t, Policy{}, 1, 1)
	b.statuses(0, Put{Hold: 1}, 0)
	wait, results := b.statuses(1, Put{Hold: 2}, 0, 1)
	require.Equal(t, Stuck, wait)
	require.Empty(t, results)
}
