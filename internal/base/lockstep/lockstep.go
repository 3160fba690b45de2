// Package lockstep decides whether the ranks of a dispatch are at the same place in their programs, and who is
// wrong if they are not. Every rank sees the same claims, so every rank gets the same answers.
//
// A place is a layer number, if any rank gives one. Otherwise it is the step's position: the number of steps that
// its buffer has started since the last Boundary. A program may call Boundary at different points on different
// ranks, so positions count only after they have agreed for a while ([Trust]).
package lockstep

import (
	"fmt"

	"github.com/serry-project/serry/internal/base/slots"
)

// MaxLayer is the highest layer number.
const MaxLayer = 1<<16 - 2

// Claim is what one rank says about its dispatch.
type Claim struct {
	Rank     int    // the world rank; it is not sent
	Valid    bool   // false: the rank may not know its place, and nothing is compared in this step
	Trusts   bool   // positions count
	Layer    uint16 // one more than the layer number; 0: none
	Position uint32
	Boundary uint16 // the low bits of the number of the last Boundary
	Admitted uint32 // on probation, the epoch of the rank's admission; otherwise 0

	Config    uint64 // a digest
	Placement uint32 // a digest
}

// Place returns a number that is equal for claims of the same place.
func (c *Claim) Place(positionsCount bool) uint64 {
	if c.Layer == 0 && positionsCount {
		return uint64(c.Position) << 16
	}
	return uint64(c.Layer)
}

// Where describes the place for an error.
func (c *Claim) Where() string {
	if c.Layer != 0 {
		return fmt.Sprintf("layer %d", c.Layer-1)
	}
	return fmt.Sprintf("step %d after a Boundary (no layer number)", uint64(c.Position)+1)
}

func (c *Claim) sameShape(o *Claim) bool { return c.Config == o.Config && c.Placement == o.Placement }

// Summary is the result of Compare. The zero value means that nothing was compared.
type Summary struct {
	Compared bool
	Trusted  bool   // positions count in this step
	Aligned  bool   // the established ranks have the same position
	Disputed bool   // Vote may find ranks to evict
	Odd      int    // the index of the first claim whose place differs from that of the first claim; 0: none
	Boundary uint16 // the latest one among the claims
}

// Compare summarizes the claims of all active ranks. It runs in every step, and allocates nothing.
func Compare(claims []Claim) Summary {
	first := &claims[0]
	s := Summary{Compared: true, Aligned: true, Boundary: first.Boundary}
	var established *Claim
	joiners, shapesDiffer := false, false
	for i := range claims {
		c := &claims[i]
		switch {
		case !c.Valid:
			return Summary{}
		case c.Admitted != 0:
			joiners = true
		case established == nil:
			established = c
		case c.Position != established.Position:
			s.Aligned = false
		}
		s.Trusted = s.Trusted || c.Trusts
		shapesDiffer = shapesDiffer || !c.sameShape(first)
		if int16(c.Boundary-s.Boundary) > 0 {
			s.Boundary = c.Boundary
		}
	}
	for i := len(claims) - 1; i > 0; i-- {
		if claims[i].Place(s.Trusted) != first.Place(s.Trusted) {
			s.Odd = i
		}
	}
	s.Disputed = s.Odd != 0 || joiners && shapesDiffer
	return s
}

// Verdict says who is wrong in a disputed step. Without Wrong ranks, the step fails on all ranks.
type Verdict struct {
	Model     Claim     // the claim of one of the Right ranks
	Right     slots.Set // the voters that form the majority
	Wrong     slots.Set
	Probation bool // the Wrong ranks are joiners; otherwise they must stay if an expert needs them
}

// Vote finds the place of most voters, and the ranks that differ from them. Joiners come first. If established
// ranks differ too, the repeated dispatch finds those.
func Vote(claims []Claim, trusted bool) (v Verdict) {
	voters, votes := votersOf(claims), map[uint64]int{}
	for _, c := range voters {
		votes[c.Place(trusted)]++
		if 2*votes[c.Place(trusted)] > len(voters) {
			v.Model = c
		}
	}
	if !v.Model.Valid {
		return Verdict{}
	}
	place := v.Model.Place(trusted)
	for _, c := range voters {
		inPlace := c.Place(trusted) == place
		// Different shapes among established ranks are an error from which programs recover, unless the
		// layer numbers explain them.
		if !c.sameShape(&v.Model) && c.Layer == v.Model.Layer {
			return Verdict{}
		} else if inPlace {
			v.Right.Add(c.Rank)
		} else {
			v.Wrong.Add(c.Rank)
		}
	}
	var joiners slots.Set
	for _, c := range claims {
		matches := c.Place(trusted) == place && c.sameShape(&v.Model)
		if c.Admitted != 0 && !matches {
			joiners.Add(c.Rank)
		}
	}
	if !joiners.Empty() {
		v.Wrong, v.Probation = joiners, true
	}
	return v
}

// votersOf returns the claims of the established ranks. If there is none, the joiner that came first votes.
func votersOf(claims []Claim) (voters []Claim) {
	oldest := claims[0]
	for _, c := range claims {
		if c.Admitted == 0 {
			voters = append(voters, c)
		} else if c.Admitted < oldest.Admitted {
			oldest = c
		}
	}
	if voters == nil {
		return []Claim{oldest}
	}
	return voters
}

// Eviction is the error with which a rank refuses to complete a dispatch until other ranks have been evicted.
type Eviction struct {
	Why       map[int]string // by world rank: where it was, and where the others were
	Probation bool
}

func (e *Eviction) Error() string { return fmt.Sprint("ranks are out of step: ", e.Why) }

// Trust counts the iterations that have begun since the positions last disagreed.
type Trust uint8

// trusted is reached when two whole iterations have agreed, and the third has begun.
const trusted Trust = 3

// Holds reports whether positions count.
func (t Trust) Holds() bool { return t >= trusted }

// After returns the trust after a completed dispatch. begins tells whether that followed a Boundary.
func (t Trust) After(s *Summary, begins bool) Trust {
	switch {
	case !s.Compared || s.Odd != 0: // the step has failed
		return t
	case !s.Aligned:
		return 0
	case s.Trusted: // a joiner learns it from the others
		return trusted
	case begins:
		return min(t+1, trusted)
	}
	return t
}
