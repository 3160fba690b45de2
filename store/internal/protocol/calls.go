package protocol

import (
	"bytes"
	"encoding/gob"
	"fmt"
	"iter"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
)

// Method is the kind of a request. Several methods take a hold: a number that the client chooses to identify the leases or the reserved
// space of one call.
type Method uint8

// The methods. A list is encoded as a count (4 bytes) followed by its elements.
const (
	// Heartbeat renews the session. It takes the newest hold and a list of the open ones. The master ends all other holds up to the newest.
	Heartbeat Method = 1 + iota
	// Exist takes a flag and a list of keys, and returns a Status and a size for each key. With the flag set, it does not count as a use.
	Exist
	// Lookup takes a hold and a list of keys. For each key it returns a Status and, if that is OK, a Layout.
	Lookup
	// Begin takes a hold, the longest wait for space, PutOptions and a list of (key, size, group). Its results are as for Lookup.
	Begin
	// Refresh takes a hold and the position of a key in its Begin. It returns the Layout with the segments' current access keys.
	Refresh
	// Commit takes a hold and a list of (position, Action, list of checksums). It returns a Status for each element.
	Commit
	// Remove takes a flag that keeps leased objects, and a list of keys. It returns a Status for each key.
	Remove

	// The methods from Hello to Drain take a Query and return an Answer. Hello opens a session, which ends with its connection.
	Hello
	Describe
	Suspect
	Stat
	List
	Overview
	RemoveMatching
	Replicate
	Drain

	// Prefetch is like Exist, and also starts to copy the objects that are only on disks into memory. It needs MinorDrains.
	Prefetch
	// NamePrompt takes a list of keys, which are consecutive blocks of a prompt, and returns nothing.
	// It needs MinorPrompts.
	NamePrompt
)

// Action says how a put ends.
type Action uint8

// The actions.
const (
	Publish Action = iota
	Abort          // give up the put; no write is in flight
	Abandon        // give up the put; a write may still arrive, so the writer must be fenced
)

// Header starts every request.
type Header struct {
	Session  uint64
	Timeout  time.Duration
	Released []uint64 // the holds of reads that have ended
}

// Encode appends h.
func (h *Header) Encode(e *codec.Encoder) {
	e.U64(h.Session)
	e.U64(uint64(max(h.Timeout, 0)))
	EncodeNumbers(e, h.Released)
}

// Decode reads h, and reuses its memory.
func (h *Header) Decode(d *codec.Decoder) {
	h.Session, h.Timeout = d.U64(), time.Duration(min(d.U64(), uint64(24*time.Hour)))
	h.Released = DecodeNumbers(d, h.Released[:0])
}

// Count reads the length of a list. It marks d as bad if the rest of the input is too short for that many elements of elementBytes.
func Count(d *codec.Decoder, elementBytes int) int {
	n := int(d.U32())
	if n > len(d.Rest)/elementBytes {
		d.Bad = true
		return 0
	}
	return n
}

// EncodeNumbers appends a list of 64-bit numbers.
func EncodeNumbers(e *codec.Encoder, list []uint64) {
	e.U32(uint32(len(list)))
	for _, x := range list {
		e.U64(x)
	}
}

// DecodeNumbers reads a list, and appends it to list.
func DecodeNumbers(d *codec.Decoder, list []uint64) []uint64 {
	for range Count(d, 8) {
		list = append(list, d.U64())
	}
	return list
}

// EncodeText appends a length-prefixed string, without first copying it into a byte slice.
func EncodeText(e *codec.Encoder, s string) {
	e.U32(uint32(len(s)))
	*e = append(*e, s...)
}

// PutOptions apply to all keys of a Begin.
type PutOptions struct {
	Replace   bool
	Replicas  uint8 // 0 means as many as the replaced object had, or 1
	Pin       info.Pin
	PinTime   time.Duration // how long a soft pin lasts; 0 means the master's default
	Preferred []string      // names of segments
	Avoid     []uint64      // numbers of segments to which a write has failed

	DeviceReplicas uint8 // 0 means as many as the replaced object had
}

// Encode appends o.
func (o *PutOptions) Encode(e *codec.Encoder) {
	e.Bool(o.Replace)
	e.U8(o.Replicas)
	e.U8(o.DeviceReplicas)
	e.U8(uint8(o.Pin))
	e.U64(uint64(o.PinTime))
	e.U32(uint32(len(o.Preferred)))
	for _, name := range o.Preferred {
		EncodeText(e, name)
	}
	EncodeNumbers(e, o.Avoid)
}

// Decode reads o, and reuses its memory.
func (o *PutOptions) Decode(d *codec.Decoder) {
	o.Replace, o.Replicas, o.DeviceReplicas, o.Pin, o.PinTime = d.Bool(), d.U8(), d.U8(), info.Pin(d.U8()), time.Duration(d.U64())
	before := o.Preferred
	o.Preferred = o.Preferred[:0]
	for i := range Count(d, 4) {
		if name := d.Bytes(); i < len(before) && before[i] == string(name) {
			o.Preferred = append(o.Preferred, before[i])
		} else {
			o.Preferred = append(o.Preferred, string(name))
		}
	}
	o.Avoid = DecodeNumbers(d, o.Avoid[:0])
	d.Bad = d.Bad || max(o.Replicas, o.DeviceReplicas) > MaxReplicas || o.Pin > info.HardPin || o.PinTime < 0
}

// Shape says how an object is cut into stripes. All but the last have Stripe bytes.
type Shape struct{ Size, Stripe uint64 }

// Valid reports whether the shape is within the limits.
func (s Shape) Valid() bool {
	return s.Size > 0 && s.Size <= MaxObject && s.Stripe > 0 && s.Stripe <= MaxStripe && s.Stripes() <= MaxStripes
}

// Stripes returns the number of stripes.
func (s Shape) Stripes() int { return int((s.Size + s.Stripe - 1) / s.Stripe) }

// Length returns the size in bytes of the stripe with the given index.
func (s Shape) Length(index uint32) uint64 { return min(s.Stripe, s.Size-uint64(index)*s.Stripe) }

// Location is where one replica of a stripe is.
type Location struct {
	Segment  uint32 // the segment's number, valid for one session
	Index    uint32 // the index of the stripe
	Checksum uint32
	Silent   bool       // its owner does not answer the master
	Key      device.Key // the access key, if the segment is memory
	Offset   uint64
}

const locationBytes = 37

// Encode appends l.
func (l *Location) Encode(e *codec.Encoder) {
	e.U32(l.Segment)
	e.U32(l.Index)
	e.U32(l.Checksum)
	e.Bool(l.Silent)
	encodeKey(e, l.Key)
	e.U64(l.Offset)
}

func decodeLocation(d *codec.Decoder) Location {
	return Location{Segment: d.U32(), Index: d.U32(), Checksum: d.U32(), Silent: d.Bool(), Key: decodeKey(d), Offset: d.U64()}
}

func encodeKey(e *codec.Encoder, k device.Key) {
	e.U64(k.ID)
	e.U64(k.Secret)
}

func decodeKey(d *codec.Decoder) device.Key { return device.Key{ID: d.U64(), Secret: d.U64()} }

// Layout is where an object is. Its locations are sorted by stripe, and every stripe has at least one.
type Layout struct {
	Version uint64 // 0 during a put
	Shape
	Locations []Location
}

// Encode appends l.
func (l *Layout) Encode(e *codec.Encoder) {
	e.U64(l.Version)
	e.U64(l.Size)
	e.U64(l.Stripe)
	e.U32(uint32(len(l.Locations)))
	for i := range l.Locations {
		l.Locations[i].Encode(e)
	}
}

// Decode reads l. It appends the locations to arena, which it returns.
func (l *Layout) Decode(d *codec.Decoder, arena []Location) []Location {
	l.Version, l.Size, l.Stripe = d.U64(), d.U64(), d.U64()
	from, stripes := len(arena), uint32(0)
	for range Count(d, locationBytes) {
		at := decodeLocation(d)
		if at.Index == stripes {
			stripes++
		}
		d.Bad = d.Bad || stripes == 0 || at.Index != stripes-1
		arena = append(arena, at)
	}
	l.Locations = arena[from:len(arena):len(arena)]
	d.Bad = d.Bad || !l.Valid() || int(stripes) != l.Stripes()
	return arena
}

// Query holds the arguments of the methods whose speed does not matter. A field's comment names the methods that use it.
type Query struct {
	Tenant  string // Hello
	Name    string
	Key     string
	Pattern string
	Segment uint32  // Describe, Suspect
	Piece   PieceID // Suspect
	Cursor  uint64  // List

	KeepLeased bool     // RemoveMatching
	Add, Drop  []string // Replicate and Drain: names or IDs of segments
	DiskOnly   bool     // Drain: copy nothing to other memory
	PinsOnly   bool     // Drain: move only the hard-pinned objects; needs MinorPins
	Leaving    bool     // Drain: wait for space even if no other segment is left

	// If Patience is not 0, RemoveMatching, Replicate and Drain continue for as long as they make progress within each such period. The
	// master answers with Running meanwhile, and the client sends the query again on the same connection, with Resume set.
	Patience time.Duration
	Resume   bool
}

// Answer holds the results of the methods that take a Query.
type Answer struct {
	Session uint64 // Hello
	TTL     time.Duration
	Segment SegmentAddress
	Objects []info.Object
	Cursor  uint64 // List: where the next page starts, or 0 after the last page
	Count   int
	Pool    info.Pool
	Running bool

	NoEviction bool   // Hello: the master's policy
	Responsive bool   // Describe: the master has just heard from the segment's owner; always false in release 0.4.0
	Evicted    string // Drain: a description of the evicted objects, if any
}

// SegmentAddress says how to reach a segment.
type SegmentAddress struct {
	ID     ID
	Name   string
	Disk   bool
	Engine string // "host:port"
	Owner  []byte // the endpoint.Address of the owner's channel
}

// EncodeValue appends a Query or an Answer.
func EncodeValue[T Query | Answer](e *codec.Encoder, v *T) {
	b := bytes.NewBuffer(*e)
	_ = gob.NewEncoder(b).Encode(v) // cannot fail for these types
	*e = b.Bytes()
}

// DecodeValue reads the rest of d as a Query or an Answer.
func DecodeValue[T Query | Answer](d *codec.Decoder, v *T) {
	d.Bad = d.Bad || gob.NewDecoder(bytes.NewReader(d.Rest)).Decode(v) != nil
	d.Rest = nil
}

// Pages yields the objects of repeated List calls, and ends after an error.
func Pages(pattern string, list func(Query) (Answer, error)) iter.Seq2[info.Object, error] {
	return func(yield func(info.Object, error) bool) {
		for q := (Query{Pattern: pattern}); ; {
			a, err := list(q)
			if err != nil {
				yield(info.Object{}, fmt.Errorf("store: list: %w", err))
				return
			}
			for _, x := range a.Objects {
				if !yield(x, nil) {
					return
				}
			}
			q.Cursor = a.Cursor
			if q.Cursor == 0 {
				return
			}
		}
	}
}
