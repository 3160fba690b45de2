package rails

import (
	"math"
	"math/bits"
)

// Layout says on which of its owner's ports a region is pinned. It does not change while the region's key is valid. The zero value is
// that of a region which is pinned wherever a peer asks for it.
type Layout struct {
	Ports uint64 // a bit mask
	// Shift is 0 if each of those ports has the whole region. Otherwise they take turns with stripes of 1<<Shift bytes.
	Shift uint8
	// Firm says that other ports should not be asked although the initiator's nearest ones reach no other: the region would not fit on
	// them, or is on a GPU.
	Firm bool
}

// StripeBit is set in the index of a piece if that counts the stripes of a Layout.
const StripeBit = 1 << 63

// A stripe is small, so that one large transfer takes many ports. But each takes a registration, and a request from each peer.
const (
	minStripeShift = 23
	maxStripes     = 1 << 14
)

// stripeShift returns Layout.Shift for a region, on ports whose registrations have at most 1<<pieceShift bytes.
func stripeShift(size int, pieceShift uint) uint8 {
	return uint8(min(uint(max(bits.Len(uint(size-1)/maxStripes), minStripeShift)), pieceShift))
}

// Valid reports whether a layout from a peer can be used.
func (l Layout) Valid() bool {
	return l.Ports != 0 && (l.Shift == 0 || l.Shift >= MinPieceShift && l.Shift <= MaxPieceShift)
}

// At returns the ports that have the byte at an offset, and how many bytes from there on they have.
func (l Layout) At(offset uint64) (ports uint64, bytes int) {
	if l.Shift == 0 {
		return l.Ports, math.MaxInt
	}
	ports = l.Ports
	for range (offset >> l.Shift) % uint64(bits.OnesCount64(ports)) {
		ports &= ports - 1
	}
	size := uint64(1) << l.Shift
	return ports & -ports, int(size - offset&(size-1))
}
