package rollout

import (
	"errors"

	"github.com/serry-project/serry/internal/base/codec"
)

// The first byte of a request.
const (
	AskStatus = iota + 1 // a Status follows, and the answer is a Status
	AskLayout            // a layout's ID follows, and the answer is that layout
	AskBox               // a Request follows, and the answer is an Offer
)

// ErrMalformed is returned for any message that cannot be decoded.
var ErrMalformed = errors.New("a message is malformed: use the same release of serry on all nodes")

func putInts(e *codec.Encoder, list ...int) {
	for _, n := range list {
		e.U64(uint64(n))
	}
}

func complete(d *codec.Decoder) error {
	if !d.Complete() {
		return ErrMalformed
	}
	return nil
}

func (v Version) encode(e *codec.Encoder) {
	e.U64(v.Number)
	e.U64(v.Started)
	e.U32(uint32(len(v.Parts)))
	for _, part := range v.Parts {
		e.U64(part.Session)
		e.U64(part.Digest)
	}
}

// Status is a node's description of itself, which two nodes exchange whenever one contacts the other.
type Status struct {
	Addr, Job       string
	Session, Serial uint64   // Session identifies the node until it restarts; a higher Serial is a newer status
	Trainer         *Trainer // nil for a worker
	Holdings        []Holding
	Peers           []string // the addresses of the other nodes that it knows
	Named           bool     // set locally and not sent: the node is in the reader's configured peers
}

// Append encodes the status after b.
func (s *Status) Append(b []byte) []byte {
	e := codec.Encoder(b)
	e.Text(s.Addr)
	e.Text(s.Job)
	e.U64(s.Session)
	e.U64(s.Serial)
	e.Bool(s.Trainer != nil)
	if t := s.Trainer; t != nil {
		e.U64(t.Started)
		e.Text(t.Run)
		e.U32(uint32(t.Rank))
		e.Bool(t.Published)
		e.U32(uint32(len(t.Mates)))
		for _, mate := range t.Mates {
			e.U64(mate)
		}
	}
	e.U8(uint8(len(s.Holdings)))
	for _, h := range s.Holdings {
		h.Version.encode(&e)
		e.U8(uint8(h.State))
		e.U64(h.LayoutID)
		e.U64(h.ManifestID)
		e.U64(h.Base)
		e.U64(h.Ticket)
	}
	for _, peer := range s.Peers {
		e.Text(peer)
	}
	return e
}

// ParseStatus reads what Status.Append wrote.
func ParseStatus(b []byte) (Status, error) {
	d := codec.Decoder{Rest: b}
	s := Status{Addr: d.Text(), Job: d.Text(), Session: d.U64(), Serial: d.U64()}
	if flag(&d) {
		t := &Trainer{Session: s.Session, Started: d.U64(), Run: d.Text(), Rank: int(d.U32()), Published: flag(&d)}
		for n := d.U32(); n > 0 && !d.Bad; n-- {
			t.Mates = append(t.Mates, d.U64())
		}
		s.Trainer, d.Bad = t, d.Bad || t.Rank < 0 || t.Rank >= len(t.Mates)
	}
	for range d.U8() {
		v := Version{Number: d.U64(), Started: d.U64()}
		for n := d.U32(); n > 0 && !d.Bad; n-- {
			v.Parts = append(v.Parts, Part{d.U64(), d.U64()})
		}
		h := Holding{Version: v, State: State(d.U8()), LayoutID: d.U64(), ManifestID: d.U64(), Base: d.U64(), Ticket: d.U64()}
		s.Holdings, d.Bad = append(s.Holdings, h), d.Bad || h.State > Current || v.Number == 0 || v.Parts == nil
	}
	for len(d.Rest) > 0 && !d.Bad {
		s.Peers = append(s.Peers, d.Text())
	}
	return s, complete(&d)
}

// flag reads a boolean, which must be 0 or 1.
func flag(d *codec.Decoder) bool {
	b := d.U8()
	d.Bad = d.Bad || b > 1
	return b == 1
}

// Request asks a holder for a box of one of its slices.
type Request struct {
	Vote, LayoutID uint64 // these identify the holding
	Base           uint64 // the number of the version that the reader has, if it wants a delta; otherwise 0
	Slice          int
	Box            Box
}

// Append encodes the request after b.
func (r *Request) Append(b []byte) []byte {
	e := codec.Encoder(b)
	e.U64(r.Vote)
	e.U64(r.LayoutID)
	e.U64(r.Base)
	putInts(&e, r.Slice)
	putInts(&e, r.Box.Lo[:]...)
	putInts(&e, r.Box.Hi[:]...)
	return e
}

// ParseRequest reads what Request.Append wrote.
func ParseRequest(b []byte) (Request, error) {
	d := codec.Decoder{Rest: b}
	r := Request{Vote: d.U64(), LayoutID: d.U64(), Base: d.U64(), Slice: int(d.U64())}
	for _, corner := range []*[MaxDims]int{&r.Box.Lo, &r.Box.Hi} {
		for i := range corner {
			corner[i] = int(d.U64())
		}
	}
	return r, complete(&d)
}

// The kinds of Offer.
const (
	NotYet   = iota // the holder is still fetching the box: ask again
	InMemory        // read it from the slice at Key and Offset
	AsDelta         // Data is a delta
	Inline          // Data is the box
)

// Offer answers a Request.
type Offer struct {
	Kind     uint8
	Checksum uint32 // the checksum of the box's elements in row-major order
	Key      struct{ ID, Secret uint64 }
	Offset   uint64
	Data     []byte
}

// Encode returns the offer as a message.
func (o *Offer) Encode() []byte {
	e := make(codec.Encoder, 0, 32+len(o.Data))
	e.U8(o.Kind)
	e.U32(o.Checksum)
	e.U64(o.Key.ID)
	e.U64(o.Key.Secret)
	e.U64(o.Offset)
	return append(e, o.Data...)
}

// ParseOffer reads what Offer.Encode wrote. The offer's Data refers to b.
func ParseOffer(b []byte) (Offer, error) {
	d := codec.Decoder{Rest: b}
	o := Offer{Kind: d.U8(), Checksum: d.U32()}
	o.Key.ID, o.Key.Secret, o.Offset = d.U64(), d.U64(), d.U64()
	o.Data, d.Bad = d.Take(len(d.Rest)), d.Bad || o.Kind > Inline
	return o, complete(&d)
}
