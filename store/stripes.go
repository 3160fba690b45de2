package store

import (
	"fmt"
	"iter"
	"math/bits"

	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
)

// stripe is the state of one stripe of an object while its bytes move.
type stripe struct {
	object    int // index into operation.objects
	index     uint32
	locations []protocol.Location
	covered   uint64 // the number of its bytes that the item's buffers cover
	ordered   bool   // those buffers are contiguous and begin at the stripe's start
	checksum  uint32 // the checksum of the bytes that were moved

	// The remaining fields are used only by reads.
	pending  bool
	expected uint32 // the checksum that the bytes should have
	planned  uint64 // how many of the covered bytes have been added to operation.checks
	check    int    // its index in operation.checks, valid until the checks run
	source   int    // the index in locations of the replica being read
	target   *mover.Target
	tried    uint64 // one bit for each location that has been tried
	failed   bool   // some replica failed for a reason other than a wrong checksum
	err      error
}

// lastSource reports whether a read has no other replica left to try.
func (st *stripe) lastSource() bool { return bits.OnesCount64(st.tried) >= len(st.locations) }

// listStripes fills o.stripes for all o.objects.
func (o *operation) listStripes() {
	o.stripes = o.stripes[:0]
	for n := range o.objects {
		x := &o.objects[n]
		x.first = len(o.stripes)
		for rest := x.layout.Locations; len(rest) > 0; {
			replicas := 1
			for replicas < len(rest) && rest[replicas].Index == rest[0].Index {
				replicas++
			}
			o.stripes = append(o.stripes, stripe{object: n, index: rest[0].Index, locations: rest[:replicas], ordered: true})
			rest = rest[replicas:]
		}
	}
}

// fragment is the part of a buffer that belongs to one stripe.
type fragment struct {
	stripe int
	offset uint64 // the offset within the stripe
	bytes  []byte
}

// fragments splits the buffers of an item at stripe boundaries, and cuts off what lies beyond the end of the object.
func fragments(item *Item, shape protocol.Shape) iter.Seq[fragment] {
	return func(yield func(fragment) bool) {
		at := uint64(0)
		for i, b := range item.Buffers {
			if item.Offsets != nil {
				at = uint64(item.Offsets[i])
			}
			for len(b) > 0 && at < shape.Size {
				offset := at % shape.Stripe
				n := min(uint64(len(b)), shape.Stripe-offset, shape.Size-at)
				if !yield(fragment{int(at / shape.Stripe), offset, b[:n]}) {
					return
				}
				b, at = b[n:], at+n
			}
		}
	}
}

func totalBytes(buffers [][]byte) (n int64) {
	for _, b := range buffers {
		n += int64(len(b))
	}
	return n
}

// checkRanges returns an error unless every buffer of an item with offsets lies within an object of the given size.
func checkRanges(item *Item, size int64) error {
	if len(item.Offsets) != len(item.Buffers) {
		return fmt.Errorf("%w: there are %d offsets for %d buffers", ErrInvalid, len(item.Offsets), len(item.Buffers))
	}
	for i, at := range item.Offsets {
		if n := int64(len(item.Buffers[i])); at < 0 || at > size || n > size-at {
			return fmt.Errorf("%w: range %d, of %d bytes at offset %d, is outside the object of %d bytes", ErrInvalid, i, n, at, size)
		}
	}
	return nil
}
