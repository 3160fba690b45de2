package sim

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
)

// register is a world's witness, which runs on none of its hosts. It does its compare-and-set when a request arrives, even if the sender
// has died since. It has its own random generator, so that it changes no other draw.
type register struct {
	w    *World
	rnd  *rand.Rand
	held []byte
	away []int // for each host, the number of faults that cut it off from the witness
	lost float64
}

// witnessed gives some of the worlds with several hosts a witness.
func (w *World) witnessed() {
	rnd := rand.New(rand.NewPCG(w.Seed, 0x717))
	if len(w.hosts) > 1 && rnd.IntN(3) == 0 {
		w.witness = &register{w: w, rnd: rnd, held: fault.FirstVote(), away: make([]int, len(w.hosts)), lost: 0.2 * rnd.Float64()}
	}
}

// trouble may cut some hosts off from the witness during a network cut of length d.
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
	r.w.tracef("-- hosts %v do not reach the witness for %v", hosts, d)
	r.w.after(d, func() {
		for _, h := range hosts {
			r.away[h]--
		}
	})
}

// way draws the delay of a request or a reply, and whether it is lost.
func (r *register) way(p *proc) (d time.Duration, lost bool) {
	d = time.Duration(r.rnd.Int64N(int64(2 * time.Millisecond)))
	if r.rnd.IntN(8) == 0 {
		d += time.Duration(r.rnd.Int64N(int64(heartbeatLimit / 2)))
	}
	return d, r.away[p.host.id] > 0 || r.rnd.Float64() < r.lost
}

// vote implements agent.Vote with the world's witness.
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
			w.tracef("-- the witness takes the vote of %v", p)
		}
		if d, lost := r.way(p); !lost {
			tell(d, fault.Witnessed{Held: slices.Clone(r.held)})
		}
	})
}
