package collectives

import "github.com/serry-project/serry/internal/base/lockstep"

// A dispatch carries its rank's place in the program, in the fields of the call header that an exchange does
// not need. They are not part of the digest. Each rank reviews all claims before it reads any row.
//
// A disputed exchange has a completion hop even within one host. A rank that wants others evicted stays out of
// that hop, so the exchange is decided nowhere, and the survivors repeat it as after any loss. The ranks
// therefore need not agree on whom to evict, but only on whether there is a dispute.

const (
	claimValid  = 1 << 48
	claimTrusts = 1 << 49
)

func (h *header) setClaim(c *lockstep.Claim) {
	h.root, h.parts = c.Admitted, c.Config
	h.bytes = uint64(c.Layer)<<32 | uint64(c.Position)
	h.balance = uint64(c.Placement)<<32 | uint64(c.Boundary)<<16 // the lowest byte is at pullsAt
	if c.Valid {
		h.bytes |= claimValid
	}
	if c.Trusts {
		h.bytes |= claimTrusts
	}
}

func (h *header) claim(worldRank int) lockstep.Claim {
	return lockstep.Claim{
		Rank: worldRank, Valid: h.bytes&claimValid != 0, Trusts: h.bytes&claimTrusts != 0,
		Layer: uint16(h.bytes >> 32), Position: uint32(h.bytes), Boundary: uint16(h.balance >> 16),
		Admitted: h.root, Config: h.parts, Placement: uint32(h.balance >> 32),
	}
}

// Claim sends c with the exchange. review runs before fetch and Take, with the claims of all members in rank
// order. Its error makes the exchange a Mismatch. Claim may be called only from Fill.
func (x *Blocks) Claim(c *lockstep.Claim, review func([]lockstep.Claim) (disputed bool, err error)) {
	o := x.op
	o.h.setClaim(c)
	o.h.put(x.c.stagingOf(x.c.own, o).call)
	o.review = review
}

// Claimed returns the claim that this rank has published for an operation of the current version. It is not
// Valid if there is none. The event loop may call it.
func (x *Blocks) Claimed(seq uint64, phase uint8) lockstep.Claim {
	h, ok := x.c.ownHeader(seq, phase)
	if !ok || Kind(h.kind) != Exchange {
		return lockstep.Claim{}
	}
	return h.claim(x.c.cfg.Slots[x.c.cfg.Rank])
}

// reviewClaims runs the callback of Claim, once in each attempt, and returns Done if the exchange may go on.
// All members must have arrived.
func (sp *stagingPath) reviewClaims(o *Op) Status {
	if o.review != nil {
		sp.readClaims(o)
		disputed, err := o.review(sp.claims)
		if disputed && !sp.stampsValid(o) { // otherwise the check before the result suffices
			return Blocked
		}
		o.review, o.veto, o.holds = nil, err, o.holds || disputed
	}
	if o.veto != nil {
		o.Err = o.veto
		return Mismatch
	}
	return Done
}

func (sp *stagingPath) readClaims(o *Op) {
	sp.claims = sp.claims[:0]
	var local header
	for r, p := range o.Ver.peers {
		h := &local
		switch {
		case p == nil:
			continue
		case r == sp.cfg.Rank:
			h = &o.h
		case p.Arena == nil:
			h = &o.parts[r].h
		default:
			local.get(sp.stagingOf(p.area.Load(), o).call)
		}
		sp.claims = append(sp.claims, h.claim(p.Slot))
	}
}
