package kvevents

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/tinylib/msgp/msgp"

	"github.com/serry-project/serry/internal/base/storeport"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// A store's events have the format of Mooncake's master. A batch is the msgpack array [milliseconds, events, rank], and an event is a
// map that names an object by its key. The fields about tokens and hashes are present, but empty.

// Envelope has the values that every event of a store repeats. Empty ones are sent as nil.
type Envelope struct {
	Backend, Model, Salt, Adapter string
	BlockSize, Rank               uint32
	NoLegacy                      bool // leave out the fields that have vLLM's names
}

var storeKinds = [...]struct{ name, legacy string }{
	storeport.Stored:  {"stored", "BlockStored"},
	storeport.Removed: {"removed", "BlockRemoved"},
	storeport.Cleared: {"cleared", "AllBlocksCleared"},
}

// appendBatch encodes changes as events with consecutive ids.
func (e *Envelope) appendBatch(b []byte, changes []storeport.Change, id uint64, millis int64) []byte {
	b = msgp.AppendInt64(msgp.AppendArrayHeader(b, 3), millis)
	b = msgp.AppendArrayHeader(b, uint32(len(changes)))
	for i := range changes {
		b = e.appendEvent(b, &changes[i], id+uint64(i), millis)
	}
	return msgp.AppendUint32(b, e.Rank)
}

func (e *Envelope) appendEvent(b []byte, c *storeport.Change, id uint64, millis int64) []byte {
	const map16 = 0xde
	b = append(b, map16, 0, 0)
	count := len(b) - 1
	field := func(name string) []byte {
		b[count]++
		return msgp.AppendString(b, name)
	}
	optional := func(name, value string) []byte {
		if value == "" {
			return msgp.AppendNil(field(name))
		}
		return msgp.AppendString(field(name), value)
	}
	b = msgp.AppendUint64(field("event_id"), id)
	b = msgp.AppendInt64(field("timestamp"), millis)
	b = optional("event_type", storeKinds[c.Kind].name)
	if !e.NoLegacy {
		b = optional("type", storeKinds[c.Kind].legacy)
	}
	b = optional("model_name", e.Model)
	if e.BlockSize == 0 {
		b = optional("block_size", "")
	} else {
		b = msgp.AppendUint32(field("block_size"), e.BlockSize)
	}
	b = optional("additional_salt", e.Salt)
	b = optional("lora_name", e.Adapter)
	b = msgp.AppendStringFromBytes(field("tenant_id"), c.Tenant)
	b = optional("backend_id", e.Backend)
	b = msgp.AppendUint32(field("dp_rank"), e.Rank)
	switch {
	case c.Kind == storeport.Cleared:
		return optional("medium", "")
	case c.Disk:
		b = optional("medium", "disk")
	default:
		b = optional("medium", "cpu")
	}
	b = optional("group_id", "") // the master keeps only a hash of the group id
	b = msgp.AppendStringFromBytes(field("object_key"), c.Key)
	b = msgp.AppendArrayHeader(field("seq_hashes"), 0)
	b = optional("base_block_idx", "")
	if !e.NoLegacy {
		b = msgp.AppendArrayHeader(field("block_hashes"), 0)
	}
	if c.Kind == storeport.Stored {
		b = optional("session_id", "")
		b = optional("parent_hash", "")
		b = optional("token_ids", "")
		if !e.NoLegacy {
			b = optional("parent_block_hash", "")
		}
	}
	return b
}

// decodeStore returns the events of a batch that are about KV blocks, and the total number of events in the batch. It ignores "cleared"
// events, which are redundant: one comes only after a gap, or after a removal event for each object.
func decodeStore(payload []byte) (events []prefix.PoolEvent, all int, err error) {
	r := reader{rest: payload}
	if r.array() < 2 && r.err == nil {
		r.err = errors.New("want an array of a time and events")
	}
	r.skip()
	all = r.array()
	for i := 0; i < all && r.err == nil; i++ {
		var kind, tenant, key, medium string
		for n := read(&r, msgp.ReadMapHeaderBytes); n > 0 && r.err == nil; n-- {
			switch read(&r, msgp.ReadStringBytes) {
			case "event_type":
				kind = r.text()
			case "tenant_id":
				tenant = r.text()
			case "object_key":
				key = r.text()
			case "medium":
				medium = r.text()
			default:
				r.skip()
			}
		}
		if kind == "" && r.err == nil {
			r.err = errors.New("an event has no event_type: is this an engine's port?")
		}
		if hash, ok := blockHash(key); ok && (kind == "stored" || kind == "removed") {
			events = append(events, prefix.PoolEvent{Hash: hash, Part: prefix.Part(tenant, key), Stored: kind == "stored", Disk: medium == "disk"})
		}
	}
	if r.err != nil {
		return nil, 0, fmt.Errorf("not a batch of a store's KV events: %w", r.err)
	}
	return events, all, nil
}

// text reads a string, or nil.
func (r *reader) text() string {
	if r.is(msgp.NilType) {
		r.skip()
		return ""
	}
	return read(r, msgp.ReadStringBytes)
}

// blockHash returns the hash by which an engine's own events name the block that an object belongs to.
//
// vLLM's keys are MODEL@tp_rank:N@...@HASH, and its events have the hash's last 64 bits. SGLang's are [PREFIX_]HASH_SUFFIX with a
// SHA-256, and its events have the first 64 bits.
func blockHash(key string) (hash uint64, ok bool) {
	const digits = 16
	isHex := func(s string) bool { return strings.Trim(s, "0123456789abcdef") == "" }
	found := ""
	if last := key[strings.LastIndexByte(key, '@')+1:]; strings.Contains(key, "@tp_rank:") && len(last) >= digits && isHex(last) {
		found = last[len(last)-digits:]
	} else {
		for word := range strings.SplitSeq(key, "_") {
			if len(word) == 64 && isHex(word) {
				found = word[:digits]
			}
		}
	}
	hash, err := strconv.ParseUint(found, 16, 64)
	return hash, err == nil
}
