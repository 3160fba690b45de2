package protocol

import "github.com/serry-project/serry/internal/base/codec"

// Range is a part of a stripe.
type Range struct{ Offset, Length uint32 }

// RangeCheck asks the owner of a memory segment for the checksum of some ranges of a stripe. A reader of those ranges cannot verify them
// against the checksum of the whole stripe, so the owner does that first.
type RangeCheck struct {
	Piece    PieceID
	Offset   uint64 // the stripe's offset within its segment
	Length   uint32
	Checksum uint32
	Ranges   []Range

	Status Status // the result: OK or Corrupt
	Sum    uint32 // the result: the CRC32C of the ranges, one after the other
}

// EncodeRangeChecks appends the request of MethodCheck.
func EncodeRangeChecks(e *codec.Encoder, segment ID, checks []RangeCheck) {
	e.ID(segment)
	e.U32(uint32(len(checks)))
	for i := range checks {
		c := &checks[i]
		c.Piece.Encode(e)
		e.U64(c.Offset)
		e.U32(c.Length)
		e.U32(c.Checksum)
		e.U32(uint32(len(c.Ranges)))
		for _, r := range c.Ranges {
			e.U32(r.Offset)
			e.U32(r.Length)
		}
	}
}

// DecodeRangeChecks reads the request of MethodCheck. It marks d as bad if a range is empty or lies outside its stripe.
func DecodeRangeChecks(d *codec.Decoder) (segment ID, checks []RangeCheck) {
	segment = d.ID()
	for range Count(d, 32) {
		c := RangeCheck{Piece: DecodePieceID(d), Offset: d.U64(), Length: d.U32(), Checksum: d.U32()}
		c.Ranges = make([]Range, Count(d, 8))
		for i := range c.Ranges {
			r := Range{d.U32(), d.U32()}
			c.Ranges[i], d.Bad = r, d.Bad || r.Length == 0 || uint64(r.Offset)+uint64(r.Length) > uint64(c.Length)
		}
		checks, d.Bad = append(checks, c), d.Bad || c.Length == 0 || c.Length > MaxStripe
	}
	return segment, checks
}
