package kvevents

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tinylib/msgp/msgp"

	"github.com/serry-project/serry/internal/base/storeport"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

const sha = "f1e2d3c4b5a69788" + "00000000000000000000000000000000" + "8123456789abcdef"

func TestBlockHash(t *testing.T) {
	const first, last = 0xf1e2d3c4b5a69788, 0x8123456789abcdef
	for key, want := range map[string]uint64{
		"granite@tp_rank:0@pcp0@dcp0@pp_rank:0@group:0@" + sha:                        last,
		"team@a_b@store_format:x@tp_rank:1@pcp0@dcp0@layers:0-24@group:2@" + sha[32:]: last,
		sha + "_0_k":                     first,
		"tag_Qwen-Qwen3_" + sha + "__k":  first,
		sha + "_" + sha[1:] + "0_3_1_v":  0x1e2d3c4b5a697880,
		"vllm@model@1@0@" + sha + "@f16": 0, // LMCache
		"model@tp_rank:0@abc":            0,
		"":                               0,
	} {
		hash, ok := blockHash(key)
		require.Equal(t, []any{want, want != 0}, []any{hash, ok}, key)
	}
}

func change(kind storeport.Kind, key string) storeport.Change {
	return storeport.Change{Kind: kind, Tenant: []byte("default"), Key: []byte(key)}
}

func TestStoreFormat(t *testing.T) {
	changes := []storeport.Change{change(storeport.Stored, sha+"_0_k"), change(storeport.Removed, "other"), change(storeport.Cleared, "")}
	changes[0].Disk = true
	text := func(e Envelope, changes ...storeport.Change) string {
		var out strings.Builder
		_, err := msgp.UnmarshalAsJSON(&out, e.appendBatch(nil, changes, 7, 1000))
		require.NoError(t, err)
		return out.String()
	}
	const common = `"timestamp": 1000, "model_name": null, "block_size": null, "additional_salt": null, "lora_name": null,
		"tenant_id": "default", "backend_id": "b", "dp_rank": 0`
	const object = `"group_id": null, "seq_hashes": [], "block_hashes": [], "base_block_idx": null`
	require.JSONEq(t, `[1000, [
		{"event_id": 7, "event_type": "stored", "type": "BlockStored", "medium": "disk", "object_key": "`+sha+`_0_k", `+common+`, `+object+`,
			"session_id": null, "parent_hash": null, "token_ids": null, "parent_block_hash": null},
		{"event_id": 8, "event_type": "removed", "type": "BlockRemoved", "medium": "cpu", "object_key": "other", `+common+`, `+object+`},
		{"event_id": 9, "event_type": "cleared", "type": "AllBlocksCleared", "medium": null, `+common+`}], 0]`, text(Envelope{Backend: "b"}, changes...))
	require.JSONEq(t, `[1000, [{"event_id": 7, "timestamp": 1000, "event_type": "removed", "model_name": "m", "block_size": 16,
		"additional_salt": "s", "lora_name": "l", "tenant_id": "default", "backend_id": "b", "dp_rank": 3, "medium": "cpu", "object_key": "other",
		"group_id": null, "seq_hashes": [], "base_block_idx": null}], 3]`, text(Envelope{"b", "m", "s", "l", 16, 3, true}, changes[1]))

	events, all, err := decodeStore((&Envelope{}).appendBatch(nil, changes, 0, 0))
	require.NoError(t, err)
	require.Equal(t, 3, all)
	require.Equal(t, []prefix.PoolEvent{{Hash: 0xf1e2d3c4b5a69788, Part: prefix.Part("default", sha+"_0_k"), Stored: true, Disk: true}}, events)
	_, _, err = decodeStore(batch(map[string]any{"type": "AllBlocksCleared"}))
	require.ErrorContains(t, err, "an engine's port")
}

func FuzzDecodeStore(f *testing.F) {
	f.Add((&Envelope{}).appendBatch(nil, []storeport.Change{change(storeport.Stored, sha+"_0_k"), change(storeport.Removed, "m@tp_rank:0@"+sha)}, 0, 0))
	f.Fuzz(func(t *testing.T, payload []byte) {
		events, all, _ := decodeStore(payload)
		require.LessOrEqual(t, len(events), all)
		require.LessOrEqual(t, all, len(payload))
	})
}

func TestBacklogAllocatesNothing(t *testing.T) {
	b, c := newBacklog(2), change(storeport.Stored, sha)
	var changes []storeport.Change
	var dropped int
	round := func() {
		for range 3 {
			b.add(c)
		}
		changes, dropped = b.take()
	}
	round()
	require.Zero(t, testing.AllocsPerRun(10, round))
	require.Equal(t, []any{[]storeport.Change{c, c}, 1}, []any{changes, dropped})
}

// onePool is a master's watch on a pool with one block, and with a key that is not text.
type onePool struct {
	observe storeport.Observer
	scanned bool
}

func (p *onePool) Close() {}

func (p *onePool) Scan() (bool, error) {
	if !p.scanned {
		p.scanned = true
		p.observe(change(storeport.Stored, sha+"_0_k"))
		p.observe(change(storeport.Stored, "\xff"))
	}
	return true, nil
}

// storeJournal blocks its subscriber until the test reads it.
type storeJournal chan string

func (j storeJournal) Reset()       { j <- "reset" }
func (j storeJournal) Complete()    { j <- "complete" }
func (j storeJournal) Gap()         { j <- "gap" }
func (j storeJournal) Failed(error) {}

func (j storeJournal) Apply(events []prefix.PoolEvent, _ int) {
	if len(events) > 0 {
		j <- fmt.Sprint("blocks ", len(events))
	}
}

func (j storeJournal) next(t *testing.T) string {
	select {
	case text := <-j:
		return text
	case <-time.After(time.Minute):
		require.FailNow(t, "the subscriber has got nothing")
		return ""
	}
}

func TestSlowSubscriberGetsAGapAndThePoolAgain(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	observers, j := make(chan storeport.Observer, 16), make(storeJournal)
	leader := &Server{Backlog: MinBacklog, Log: slog.New(slog.DiscardHandler), Open: func(observe storeport.Observer) (storeport.Watch, error) {
		observers <- observe
		return &onePool{observe: observe}, nil
	}}
	standby := &Server{Log: leader.Log, Open: func(storeport.Observer) (storeport.Watch, error) { return nil, net.ErrClosed }}
	var tasks sync.WaitGroup
	var masters []string
	for _, s := range []*Server{standby, leader} {
		l := listen(t)
		masters = append(masters, l.Addr().String())
		tasks.Go(func() { s.Serve(ctx, l) })
	}
	go func() {
		defer close(j)
		FollowStore(ctx, masters, j)
	}()
	defer func() {
		cancel()
		for range j {
		}
		tasks.Wait()
	}()
	require.Equal(t, []string{"reset", "blocks 1", "complete"}, []string{j.next(t), j.next(t), j.next(t)})
	require.EqualValues(t, 1, leader.Counters.Skipped.Load())

	// The subscriber stops at the first of these events. The others are far more than the sockets hold, and none of the calls waits.
	observe, filler := <-observers, change(storeport.Stored, strings.Repeat("x", 1000))
	observe(change(storeport.Removed, sha+"_0_k"))
	for range 64 << 10 {
		observe(filler)
	}
	for j.next(t) != "gap" {
	}
	require.Equal(t, []string{"reset", "blocks 1", "complete"}, []string{j.next(t), j.next(t), j.next(t)})
	require.EqualValues(t, 1, leader.Counters.Gaps.Load())
	require.Greater(t, leader.Counters.Dropped.Load(), uint64(MinBacklog))
}
