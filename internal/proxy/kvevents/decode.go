// Package kvevents receives the KV cache events that vLLM and SGLang publish over ZeroMQ, and recovers from gaps in them. It also
// has both ends of the events of a KV store: Server for serry master, and FollowStore for the proxy.
package kvevents

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"github.com/tinylib/msgp/msgp"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Older engines encode an event as an array of these fields, after its type.
var positional = map[string][]string{
	"BlockStored":  {"block_hashes", "parent_block_hash", "token_ids", "block_size", "lora_id", "medium", "lora_name", "extra_keys", "group_idx", "kv_cache_spec_kind"},
	"BlockRemoved": {"block_hashes", "medium", "group_idx"},
}

var kinds = map[string]prefix.EventKind{"BlockStored": prefix.Stored, "BlockRemoved": prefix.Removed, "AllBlocksCleared": prefix.Cleared}

// Decoder decodes the event batches of one engine process. The zero value is ready to use.
//
// A hybrid model has several cache groups, and only a group with full attention keeps all blocks of a prefix. The decoder follows the first
// such group that it sees, and group 0 until then. It has to remember the group, because removal events do not say which kind of attention
// their group has.
type Decoder struct {
	group  uint64
	chosen bool

	rank    uint64 // the data-parallel rank that has published the batches
	hasRank bool
}

// Decode returns the events of one msgpack batch. It leaves out those of unknown types, of other cache groups and
// of caches outside the engine. With an error, it still returns the events that it has understood.
func (d *Decoder) Decode(payload []byte) (events []prefix.Event, err error) {
	r := reader{rest: payload}
	fields := r.array()
	if fields < 2 && r.err == nil {
		r.err = errors.New("want an array of a time and events")
	}
	r.skip()
	var all []event
	for n := r.array(); n > 0 && r.err == nil; n-- {
		start := r.rest
		e := r.event()
		if r.err != nil {
			err, r = cmp.Or(err, r.err), reader{rest: start}
			r.skip()
			continue
		}
		if e.external {
			continue
		}
		if e.fullAttention && !d.chosen {
			d.group, d.chosen = e.group, true
		}
		all = append(all, e)
	}
	if fields > 2 && (r.is(msgp.IntType) || r.is(msgp.UintType)) {
		d.rank, d.hasRank = r.number(), true
	}
	for i := range all {
		if e := &all[i]; e.Kind == prefix.Cleared || e.Kind != 0 && (!e.grouped || e.group == d.group) {
			e.Salt = cmp.Or(e.Salt, e.extraSalt())
			e.Copies = e.announcesCopies()
			events = append(events, e.Event)
		}
	}
	if err = cmp.Or(err, r.err); err != nil {
		err = fmt.Errorf("not a batch of KV events, or one with an event of an unknown form: %w", err)
	}
	return events, err
}

// event is a decoded event, with the fields that Decode needs to filter it by cache group and to find its salt.
type event struct {
	prefix.Event
	group                  uint64
	grouped, fullAttention bool
	extra                  []string // the strings among the first block's extra keys

	// external is set if the blocks are in a store beside the engine. Other engines can load them too,
	// and their eviction may never be announced.
	external bool
}

// announcesCopies reports whether each block of the event will get a removal of its own.
//
// vLLM, which alone names cache groups, keeps a second copy of a block that it computes again. It can also
// repeat the events of a cache hit, but those start at the prompt's first block. A copy that is taken for
// such a repetition is only forgotten too early, while the opposite mistake would keep a block for ever.
func (e *event) announcesCopies() bool {
	return e.Kind == prefix.Stored && e.Medium == prefix.Device && e.grouped && e.HasParent
}

// extraSalt returns vLLM's cache salt, which follows the adapter's name in the extra keys.
func (e *event) extraSalt() string {
	if n := len(e.extra); n > 1 || n == 1 && e.Adapter == "" {
		return e.extra[n-1]
	}
	return ""
}

// reader reads msgpack values. After an error it returns zero values.
type reader struct {
	rest []byte
	err  error
}

func read[T any](r *reader, next func([]byte) (T, []byte, error)) (value T) {
	if r.err == nil {
		value, r.rest, r.err = next(r.rest)
	}
	return value
}

func (r *reader) is(t msgp.Type) bool { return r.err == nil && msgp.NextType(r.rest) == t }

func (r *reader) skip() {
	if r.err == nil {
		r.rest, r.err = msgp.Skip(r.rest)
	}
}

// array reads an array header and returns the length. It fails if the length exceeds the number of remaining bytes.
func (r *reader) array() int {
	n := read(r, msgp.ReadArrayHeaderBytes)
	if r.err == nil && uint64(n) > uint64(len(r.rest)) {
		r.err = msgp.ErrShortBytes
	}
	if r.err != nil {
		return 0
	}
	return int(n)
}

// number reads an integer, signed or not, or the last 8 bytes of a hash.
func (r *reader) number() uint64 {
	switch {
	case r.is(msgp.UintType):
		return read(r, msgp.ReadUint64Bytes)
	case r.is(msgp.BinType):
		var low [8]byte
		b := read(r, msgp.ReadBytesZC)
		copy(low[max(0, 8-len(b)):], b[max(0, len(b)-8):])
		return binary.BigEndian.Uint64(low[:])
	}
	return uint64(read(r, msgp.ReadInt64Bytes))
}

// token reads a token id. With EAGLE or MTP, SGLang sends each token in a pair with the next one.
func (r *reader) token() int32 {
	if !r.is(msgp.ArrayType) {
		return int32(r.number())
	}
	n := r.array()
	if n == 0 && r.err == nil {
		r.err = errors.New("a token is an empty array")
	}
	id := r.number()
	for ; n > 1; n-- {
		r.skip()
	}
	return int32(id)
}

// strings reads an array, and returns its first two strings.
func (r *reader) strings() (found []string) {
	for n := r.array(); n > 0 && r.err == nil; n-- {
		if len(found) < 2 && r.is(msgp.StrType) {
			found = append(found, read(r, msgp.ReadStringBytes))
		} else {
			r.skip()
		}
	}
	return found
}

func (r *reader) event() event {
	e := event{Event: prefix.Event{Medium: prefix.Device}}
	if r.is(msgp.MapType) {
		for n := read(r, msgp.ReadMapHeaderBytes); n > 0 && r.err == nil; n-- {
			r.field(&e, read(r, msgp.ReadStringBytes))
		}
		return e
	}
	n, kind := r.array(), read(r, msgp.ReadStringBytes)
	e.Kind = kinds[kind]
	for i, names := 0, positional[kind]; i < n-1 && r.err == nil; i++ {
		if i < len(names) {
			r.field(&e, names[i])
		} else {
			r.skip()
		}
	}
	return e
}

func (r *reader) field(e *event, name string) {
	if r.is(msgp.NilType) {
		r.skip()
		return
	}
	switch name {
	case "type":
		e.Kind = kinds[read(r, msgp.ReadStringBytes)]
	case "block_hashes":
		e.Hashes = make([]uint64, r.array())
		for i := range e.Hashes {
			e.Hashes[i] = r.number()
		}
	case "parent_block_hash":
		e.Parent, e.HasParent = r.number(), true
	case "token_ids":
		e.Tokens = make([]int32, r.array())
		for i := range e.Tokens {
			e.Tokens[i] = r.token()
		}
	case "block_size":
		e.BlockSize = int(int32(r.number()))
	case "group_idx":
		e.group, e.grouped = r.number(), true
	case "kv_cache_spec_kind":
		kind := read(r, msgp.ReadStringBytes)
		e.fullAttention = kind == "full_attention" || kind == "mla_attention" || kind == "sink_full_attention"
	case "medium":
		name := read(r, msgp.ReadStringBytes)
		switch medium := strings.ToUpper(name); {
		case name == "cpu", name == "EXTERNAL": // vLLM's connectors to stores; its own host memory is "CPU"
			e.external = true
		case strings.HasPrefix(medium, "CPU"):
			e.Medium = prefix.Host
		case medium != "GPU":
			e.Medium = prefix.Disk
		}
	case "ownership": // names a storage backend
		e.external = true
		r.skip()
	case "locality":
		locality := read(r, msgp.ReadStringBytes)
		e.external = e.external || locality == "REMOTE"
	case "extra_keys": // one entry for each block; a cache salt is in the first
		for i, n := 0, r.array(); i < n; i++ {
			e.Scoped = e.Scoped || i == 0 && !r.is(msgp.NilType)
			if i == 0 && r.is(msgp.ArrayType) {
				e.extra = r.strings()
			} else {
				r.skip()
			}
		}
	case "lora_name":
		e.Adapter, e.Scoped = read(r, msgp.ReadStringBytes), true
	case "cache_salt":
		e.Salt, e.Scoped = read(r, msgp.ReadStringBytes), true
	case "lora_id":
		e.Scoped = true
		r.skip()
	default:
		r.skip()
	}
}
