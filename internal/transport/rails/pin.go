package rails

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/rdma"
)

// Pin pins a region in advance on its preferred rails, so that no peer waits for the registration, and local requests use the region
// without a copy. The region must not overlap another one that was passed to Pin.
//
// Host memory that does not fit whole on each preferred rail is striped over those rails, or else over all rails. As local memory it is
// then staged. After an error, the region stays pinned on the rails that could take it whole.
func (s *Set) Pin(k device.Key, writable bool) error {
	p, err := s.find(k)
	if err != nil {
		return err
	}
	if p.local != nil {
		p.mu.Unlock()
		return nil
	}
	writable = writable && (p.gpu == nil || p.gpu.CanReceive(p.bytes))
	p.addr, p.writable, p.preferred = cma.Addr(p.bytes), writable, s.prefer(p.bytes)
	p.local, p.localOn = make([][]rdma.Memory, len(s.rails)), make([]*Rail, len(s.rails))
	for i, r := range s.rails {
		p.localOn[i] = r.current()
	}
	err = p.place()
	p.mu.Unlock()

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.table.Valid(k) { // otherwise the key was revoked meanwhile, and nothing would remove the entry again
		s.byAddr = slices.Insert(s.byAddr, s.after(p.addr), p)
	}
	return err
}

// place pins the region and sets its layout. It may undo its own registrations, because p.mu keeps them from being granted meanwhile.
func (p *pinned) place() error {
	divisible := p.gpu == nil && p.access != 0 && len(p.localOn) > 1
	err := p.pinWhole(divisible)
	if !divisible || !IsPinError(err) {
		return err
	}
	p.unpinIf(func(x piece) bool { return !x.granted })
	clear(p.local)
	for _, ports := range slices.Compact([]uint64{p.preferred & p.allRails(), p.allRails()}) {
		if p.divide(ports) {
			return nil
		}
	}
	return p.pinWhole(false)
}

func (p *pinned) allRails() uint64 { return ^uint64(0) >> (Max - len(p.localOn)) }

// pinWhole pins the whole region on each preferred rail. If giveUp is set, it returns at the first rail that has no room.
func (p *pinned) pinWhole(giveUp bool) (err error) {
	p.layout = Layout{Firm: p.gpu != nil}
	for i, r := range p.localOn {
		if p.preferred&r.Mask() == 0 || !r.reaches(p.gpu) {
			continue
		}
		var failure error
		p.local[i], failure = p.all(r)
		if giveUp && IsPinError(failure) {
			return failure
		}
		if failure == nil {
			p.layout.Ports |= r.Mask()
		}
		err = cmp.Or(err, failure)
	}
	return err
}

// all pins every piece on a rail, or none.
func (p *pinned) all(r *Rail) (list []rdma.Memory, err error) {
	if err := r.open(); err != nil {
		return nil, err
	}
	for index := range uint64(len(p.bytes)-1)>>r.limits.PieceShift + 1 {
		x, err := p.piece(r, index)
		if err != nil {
			p.unpinIf(func(x piece) bool { return x.rail == r && !x.granted })
			return nil, err
		}
		list = append(list, x.Memory)
	}
	return list, nil
}

// divide stripes the region over the given rails, and reports whether all stripes fitted. If not, it pins nothing. Pinning each byte only
// once leaves the most room for other regions, and for other processes that share the ports.
func (p *pinned) divide(ports uint64) bool {
	pieceShift := uint(MaxPieceShift)
	for _, r := range p.localOn {
		if ports&r.Mask() != 0 && r.open() == nil {
			pieceShift = min(pieceShift, r.limits.PieceShift)
		} else {
			ports &^= r.Mask()
		}
	}
	if bits.OnesCount64(ports) < 2 {
		return false
	}
	p.layout = Layout{Ports: ports, Shift: stripeShift(len(p.bytes), pieceShift), Firm: true}
	for index := range uint64(len(p.bytes)-1)>>p.layout.Shift + 1 {
		port, _ := p.layout.At(index << p.layout.Shift)
		if _, err := p.piece(p.localOn[bits.TrailingZeros64(port)], index|StripeBit); err != nil {
			p.unpinIf(func(x piece) bool { return !x.granted })
			return false
		}
	}
	return true
}

// Near returns two bit masks: the preferred rails of the pinned GPU memory, and the rails on which host memory with remote access is
// pinned. Both are 0 for a nil Set.
func (s *Set) Near() (gpus, host uint64) {
	if s == nil {
		return 0, 0
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, p := range s.byAddr {
		if p.gpu != nil {
			gpus |= p.preferred
		} else if p.access != 0 {
			host |= p.layout.Ports
		}
	}
	return gpus, host
}
