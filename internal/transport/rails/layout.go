package rails

import (
	"math"
	"math/bits"
)

// Layout says on which of its owner's ports a region is pinned. It does not change while the region's key is valid. The zero value means
// that the region is pinned on demand, on whichever port a peer uses.
type Layout struct {
	Ports uint64 // a bit mask
	// Shift is 0 if the whole region is pinned on each of Ports. Otherwise it is striped over them round-robin, in stripes of 1<<Shift
	// bytes.
	Shift uint8
	// Firm says that the initiator should use Ports even if its preferred local ports cannot reach them, because the region would not fit
	// on other ports, or is on a GPU.
	Firm bool
}

// StripeBit is set in the index of a piece to show that it is the number of a Layout's stripe.
const StripeBit = 1 << 63

// Stripes should be small, so that one large transfer uses many ports. But each costs a registration, and a grant request from each peer.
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

// At returns the ports on which the byte at offset is pinned, and for how many bytes from offset on they stay the same.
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
