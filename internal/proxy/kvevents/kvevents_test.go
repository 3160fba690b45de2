package kvevents

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"maps"
	"net"
	"testing"
	"time"

	"github.com/go-zeromq/zmq4"
	"github.com/go-zeromq/zmq4/security/null"
	"github.com/stretchr/testify/require"
	"github.com/tinylib/msgp/msgp"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// golden was encoded by msgspec from vLLM 0.32's classes: a stored block, its removal, and a clearing.
var golden, _ = hex.DecodeString("93cb3ff80000000000009389a474797065ab426c6f636b53746f726564ac626c6f636b5f68617368657391cf8000000000000005b170" +
	"6172656e745f626c6f636b5f68617368c0a9746f6b656e5f6964739401020304aa626c6f636b5f73697a6504a76c6f72615f6964c0a66d656469756da3475055a96c6f72615f" +
	"6e616d65c0a967726f75705f6964780084a474797065ac426c6f636b52656d6f766564ac626c6f636b5f68617368657391cf8000000000000005a66d656469756da3475055a9" +
	"67726f75705f6964780081a474797065b0416c6c426c6f636b73436c656172656400")

func batch(events ...any) []byte {
	b, err := msgp.AppendIntf(nil, []any{1.5, events, 0})
	if err != nil {
		panic(err)
	}
	return b
}

func TestDecode(t *testing.T) {
	events, err := new(Decoder).Decode(golden)
	require.NoError(t, err)
	hash := []uint64{1<<63 + 5}
	require.Equal(t, []prefix.Event{{Kind: prefix.Stored, Hashes: hash, Medium: prefix.Device, Tokens: []int32{1, 2, 3, 4}, BlockSize: 4},
		{Kind: prefix.Removed, Hashes: hash, Medium: prefix.Device}, {Kind: prefix.Cleared, Medium: prefix.Device}}, events)
	for n := range len(golden) - 1 {
		_, err := new(Decoder).Decode(golden[:n])
		require.Error(t, err, n)
	}

	events, err = new(Decoder).Decode(batch(
		[]any{"BlockStored", []any{append(bytes.Repeat([]byte{9}, 24), 0, 0, 0, 0, 0, 0, 0, 7)}, 6, []any{70000}, 1, nil}, // older vLLM
		map[string]any{"type": "BlockStored", "block_hashes": []any{-1}, "medium": "CPU_PINNED", "cache_salt": "s"},       // SGLang
		map[string]any{"type": "BlockRemoved", "block_hashes": []any{1}, "group_idx": 1},
		map[string]any{"type": "SomethingNew", "x": []any{1}}))
	require.NoError(t, err)
	require.Equal(t, []prefix.Event{{Kind: prefix.Stored, Hashes: []uint64{7}, Parent: 6, HasParent: true, Medium: prefix.Device, Tokens: []int32{70000}, BlockSize: 1},
		{Kind: prefix.Stored, Hashes: []uint64{1<<64 - 1}, Medium: prefix.Host, Scoped: true, Salt: "s"}}, events)
}

func TestTokenPairsAndUnknownForms(t *testing.T) {
	stored := func(tokens ...any) any { return map[string]any{"type": "BlockStored", "token_ids": tokens} }
	events, err := new(Decoder).Decode(batch(stored("new"), stored([]any{1, 2}, []any{2, 3})))
	require.Error(t, err)
	require.Len(t, events, 1)
	require.Equal(t, []int32{1, 2}, events[0].Tokens)
}

func TestHybridModelFollowsFullAttention(t *testing.T) {
	event := func(name string, group int, kind any) any {
		return map[string]any{"type": name, "block_hashes": []any{group}, "group_idx": group, "kv_cache_spec_kind": kind}
	}
	var d Decoder
	for _, payload := range [][]byte{
		batch(event("BlockStored", 0, "sliding_window"), event("BlockStored", 1, "full_attention"), event("BlockStored", 2, "full_attention")),
		batch(event("BlockRemoved", 0, nil), event("BlockRemoved", 1, nil), event("BlockRemoved", 2, nil)),
	} {
		events, err := d.Decode(payload)
		require.NoError(t, err)
		require.Len(t, events, 1)
		require.Equal(t, []uint64{1}, events[0].Hashes)
	}
}

// Tenants with one system prompt differ only in the names that their events carry.
func TestScopesWithTheSameTokens(t *testing.T) {
	tokens := make([]int32, prefix.Block)
	prompt := func(adapter, salt string) prefix.Prompt { return prefix.Hash(prefix.Root(adapter, salt), tokens, nil) }
	for _, c := range []struct {
		adapter, salt string
		fields        map[string]any
	}{
		{"sql", "", map[string]any{"lora_id": 1, "lora_name": "sql", "extra_keys": []any{[]any{"sql"}}}},
		{"", "a", map[string]any{"extra_keys": []any{[]any{[]any{"image", 0}, "a"}}}},
		{"sql", "sql", map[string]any{"lora_name": "sql", "extra_keys": []any{[]any{"sql", "sql"}}}},
		{"", "a", map[string]any{"cache_salt": "a"}}, // SGLang
	} {
		maps.Copy(c.fields, map[string]any{"type": "BlockStored", "block_hashes": []any{1}, "token_ids": tokens, "block_size": len(tokens)})
		events, err := new(Decoder).Decode(batch(c.fields))
		require.NoError(t, err)
		held := func(routed ...prefix.Prompt) (got [2]int) {
			x := prefix.NewIndex(10)
			x.Reset(true)
			for _, p := range routed {
				x.Route(p)
			}
			x.Apply(&events[0])
			got[0], _ = x.Match(0, prompt(c.adapter, c.salt).Keys)
			got[1], _ = x.Match(0, prompt("", "").Keys)
			return got
		}
		require.Equal(t, [2]int{1, 0}, held(prompt(c.adapter, c.salt), prompt("", "")), c.fields)
		require.Equal(t, [2]int{1, 0}, held(), "from a replay: %v", c.fields)
		require.Equal(t, [2]int{0, 1}, held(prompt("", "")), "the proxy does not know the scope: %v", c.fields)
	}
}

// indexAfter returns the number of keys in an index after events for the blocks 1 and 2 of a prompt.
func indexAfter(t *testing.T, events ...map[string]any) int {
	x, d := prefix.NewIndex(10), Decoder{}
	x.Reset(true)
	for _, e := range events {
		decoded, err := d.Decode(batch(e))
		require.NoError(t, err)
		for i := range decoded {
			x.Apply(&decoded[i])
		}
	}
	return x.Len()
}

// blockEvent returns an event for block 1 or 2 of a prompt. fields alternates names and values.
func blockEvent(kind string, block int, fields ...any) map[string]any {
	e := map[string]any{"type": kind, "block_hashes": []any{block}, "medium": "GPU"}
	if kind == "BlockStored" {
		e["token_ids"], e["block_size"] = make([]int32, prefix.Block), prefix.Block
		if block > 1 {
			e["parent_block_hash"] = block - 1
		}
	}
	for i := 0; i < len(fields); i += 2 {
		e[fields[i].(string)] = fields[i+1]
	}
	return e
}

func TestBlocksOutsideTheEngineAreNotIndexed(t *testing.T) {
	for _, outside := range [][]any{
		{"medium", "cpu"},
		{"medium", "EXTERNAL"},
		{"medium", "CPU_PINNED", "ownership", "kvcr"},
		{"medium", "STORAGE", "locality", "REMOTE"},
	} {
		require.Zero(t, indexAfter(t, blockEvent("BlockStored", 1, outside...)), outside)
		own := blockEvent("BlockStored", 1, "medium", "CPU", "ownership", nil, "locality", "LOCAL")
		require.Equal(t, 1, indexAfter(t, own, blockEvent("BlockRemoved", 1, outside...)), outside)
	}
}

func TestBlockStaysUntilItsLastCopyIsRemoved(t *testing.T) {
	vllm := func(kind string, block int) map[string]any { return blockEvent(kind, block, "group_idx", 0) }
	first, second, removal := vllm("BlockStored", 1), vllm("BlockStored", 2), vllm("BlockRemoved", 2)
	require.Equal(t, 2, indexAfter(t, first, second, second, removal))
	require.Equal(t, 1, indexAfter(t, first, second, second, removal, removal))

	hit := vllm("BlockStored", 1)
	hit["block_hashes"], hit["token_ids"] = []any{1, 2}, make([]int32, 2*prefix.Block)
	require.Equal(t, 1, indexAfter(t, first, second, hit, removal), "a cache hit makes no copy")

	sglang := blockEvent("BlockStored", 2)
	require.Equal(t, 1, indexAfter(t, first, sglang, sglang, removal), "a radix tree has no copies")
}

func FuzzDecode(f *testing.F) {
	f.Add(golden)
	f.Add(batch([]any{"BlockStored", []any{1, 2}, nil, []any{1, 2, 3, 4}, 2}))
	f.Fuzz(func(t *testing.T, payload []byte) {
		events, _ := new(Decoder).Decode(payload)
		x := prefix.NewIndex(10)
		x.Reset(true)
		for i := range events {
			x.Apply(&events[i])
		}
		require.LessOrEqual(t, x.Len(), len(payload))
	})
}

// journal is a Sink that reports each call.
type journal chan string

func (j journal) Reset(connected bool) { j <- fmt.Sprint("reset ", connected) }
func (j journal) Gap(recovered bool)   { j <- fmt.Sprint("gap ", recovered) }
func (j journal) Failed(err error)     { j <- "failed " + err.Error() }

func (j journal) Apply(events []prefix.Event) {
	for _, e := range events {
		j <- fmt.Sprint(e.Hashes[0])
	}
}

func (j journal) expect(t *testing.T, want ...string) {
	t.Helper()
	for _, line := range want {
		select {
		case got := <-j:
			require.Contains(t, got, line)
		case <-time.After(time.Minute):
			t.Fatal("timed out before", line)
		}
	}
}

func listen(t *testing.T) net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// accept returns the next connection and its first message.
func accept(t *testing.T, l net.Listener, kind zmq4.SocketType) (*zmq4.Conn, [][]byte) {
	require.NoError(t, l.(*net.TCPListener).SetDeadline(time.Now().Add(time.Minute)))
	tcp, err := l.Accept()
	require.NoError(t, err)
	t.Cleanup(func() { _ = tcp.Close() })
	c, err := zmq4.Open(tcp, null.Security(), kind, nil, true, nil)
	require.NoError(t, err)
	m, err := c.RecvMsg()
	require.NoError(t, err)
	return c, m.Frames
}

// send sends batches, each of which removes the block with its own number.
func send(t *testing.T, c *zmq4.Conn, sequences ...uint64) {
	for _, n := range sequences {
		require.NoError(t, c.SendMsg(zmq4.NewMsgFrom([]byte("topic"), binary.BigEndian.AppendUint64(nil, n), batch([]any{"BlockRemoved", []any{n}}))))
	}
}

func TestGapsAndRestarts(t *testing.T) {
	publisher, replayer, j, done := listen(t), listen(t), make(journal, 100), make(chan struct{})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		Subscribe(ctx, []Publisher{{publisher.Addr().String(), replayer.Addr().String(), AnyRank}}, j)
		close(done)
	}()
	defer func() { cancel(); <-done }()
	replay := func(from uint64, sequences ...uint64) {
		c, request := accept(t, replayer, zmq4.Router)
		require.Equal(t, [][]byte{{}, binary.BigEndian.AppendUint64(nil, from)}, request)
		send(t, c, append(sequences, endOfReplay)...)
	}

	live, _ := accept(t, publisher, zmq4.Pub)
	replay(0, 0, 1)
	send(t, live, 1, 2, 5)
	replay(3, 3, 4, 5)
	j.expect(t, "reset true", "0", "1", "2", "3", "4", "5", "gap true")

	send(t, live, 9)
	replay(6, 8, 9) // the engine no longer has 6 and 7
	j.expect(t, "reset true", "8", "9", "gap false")

	require.NoError(t, live.SendMsg(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, 10), []byte("rubbish"))))
	send(t, live, 11)
	j.expect(t, "failed not a batch", "11")

	_, err := live.Write([]byte{longFlag, 0, 0, 1, 0, 0, 0, 0, 0}) // a frame of 1 TiB
	require.NoError(t, err)
	j.expect(t, "reset false", "64 MiB")

	live, _ = accept(t, publisher, zmq4.Pub)
	replay(0)
	send(t, live, 0)
	j.expect(t, "reset true", "0")
}

// ZeroMQ drops messages in the middle of a long replay, at its end, and with or without the end marker.
func TestReplayWithGapsIsCompleted(t *testing.T) {
	publisher, replayer := listen(t), listen(t)
	j, done := make(journal, 3*highWaterMark), make(chan struct{})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		Subscribe(ctx, []Publisher{{publisher.Addr().String(), replayer.Addr().String(), AnyRank}}, j)
		close(done)
	}()
	defer func() { cancel(); <-done }()
	live, _ := accept(t, publisher, zmq4.Pub)
	j.expect(t, "reset true")
	var next uint64
	replay := func(count int, last ...uint64) {
		c, request := accept(t, replayer, zmq4.Router)
		require.Equal(t, binary.BigEndian.AppendUint64(nil, next), request[1])
		for range count {
			send(t, c, next)
			j.expect(t, fmt.Sprint(next))
			next++
		}
		for _, n := range last { // on a busy machine, the subscriber may have left already
			_ = c.SendMsg(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, n), batch()))
		}
	}
	replay(2, 5)
	replay(highWaterMark)
	replay(highWaterMark, endOfReplay)
	replay(1, endOfReplay)
	send(t, live, next)
	j.expect(t, fmt.Sprint(next))
}

func TestAnotherRanksPublisherIsLeft(t *testing.T) {
	wrong, right, j, done := listen(t), listen(t), make(journal, 100), make(chan struct{})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		Subscribe(ctx, []Publisher{{Address: wrong.Addr().String(), Rank: 1}, {Address: right.Addr().String(), Rank: 1}}, j)
		close(done)
	}()
	defer func() { cancel(); <-done }()
	for rank, l := range []net.Listener{wrong, right} {
		live, _ := accept(t, l, zmq4.Pub)
		payload, err := msgp.AppendIntf(nil, []any{0.0, []any{}, rank})
		require.NoError(t, err)
		require.NoError(t, live.SendMsg(zmq4.NewMsgFrom(nil, make([]byte, 8), payload)))
		if l == right {
			send(t, live, 1)
		}
	}
	j.expect(t, "reset true", "reset false", "reset true", "1")
}
