package sim

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
)

// register is the witness of a world: it is outside of all hosts, and compares and sets when a question arrives, whatever
// has become of who asked. Its dice are its own, so worlds without one run as if there were none.
type register struct {
	w    *World
	rnd  *rand.Rand
	held []byte
	away []int // by host: how many faults keep it from the witness
	lost float64
}

// witnessed gives some of the worlds with several hosts a witness.
func (w *World) witnessed() {
	rnd := rand.New(rand.NewPCG(w.Seed, 0x717))
	if len(w.hosts) > 1 && rnd.IntN(3) == 0 {
		w.witness = &register{w: w, rnd: rnd, held: fault.FirstVote(), away: make([]int, len(w.hosts)), lost: 0.2 * rnd.Float64()}
	}
}

// trouble comes with a cut between hosts, for as long: some do not reach the witness either.
func (r *register) trouble(d time.Duration) {
	if r == nil || r.rnd.IntN(2) == 0 {
		return
	}
	var hosts []int
	for h := range r.away {
		if r.rnd.IntN(2) == 0 {
			hosts = append(hosts, h)
			r.away[h]++
		}
	}
	r.w.count(WitnessAway)
	r.w.tell("-- hosts %v do not reach the witness for %v", hosts, d)
	r.w.after(d, func() {
		for _, h := range hosts {
			r.away[h]--
		}
	})
}

// way is how long a question or an answer takes. lost: it never comes.
func (r *register) way(p *proc) (d time.Duration, lost bool) {
	d = time.Duration(r.rnd.Int64N(int64(2 * time.Millisecond)))
	if r.rnd.IntN(8) == 0 {
		d += time.Duration(r.rnd.Int64N(int64(heartbeatLimit / 2)))
	}
	return d, r.away[p.host.id] > 0 || r.rnd.Float64() < r.lost
}

// vote is how a process asks it (agent.Vote).
func (p *proc) vote(q fault.AskWitness, answer func(fault.Witnessed)) {
	w, r := p.w, p.w.witness
	w.count(WitnessAsked)
	tell := func(d time.Duration, a fault.Witnessed) { w.after(d, func() { p.do(func() { answer(a) }) }) }
	d, lost := r.way(p)
	if lost {
		tell(p.real(q.Within), fault.Witnessed{Err: "the question is lost"})
		return
	}
	w.after(d, func() {
		if bytes.Equal(r.held, q.Old) {
			r.held = slices.Clone(q.New)
			w.tell("-- the witness takes the vote of %v", p)
		}
		if d, lost := r.way(p); !lost {
			tell(d, fault.Witnessed{Held: slices.Clone(r.held)})
		}
	})
}
