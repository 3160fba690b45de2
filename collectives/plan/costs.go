package plan

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
)

// Costs holds a host's measurements of itself, in nanoseconds.
type Costs struct {
	Hop     float64 `json:"hop"`     // until a word that one core has stored is seen by another that spins
	Switch  float64 `json:"switch"`  // to give a core to another process that waits for it
	Copy    float64 `json:"copy"`    // per byte copied in the last-level cache
	Reduce  float64 `json:"reduce"`  // per byte of one source, summed as f32 in that cache
	Latency float64 `json:"latency"` // of a small frame over TCP, besides Message
	Message float64 `json:"message"` // CPU time to send one small frame and receive one
	Byte    float64 `json:"byte"`    // CPU time per additional byte, sent and received
	Wire    float64 `json:"wire"`    // per byte on the host's network interface, which its ranks share; 0: no limit
}

// Fields lists the costs, in the order in which they are declared.
func (c *Costs) Fields() [8]*float64 {
	return [...]*float64{&c.Hop, &c.Switch, &c.Copy, &c.Reduce, &c.Latency, &c.Message, &c.Byte, &c.Wire}
}

// RDMACosts is what large messages cost a host that has RDMA, in nanoseconds. It is the zero value on other hosts.
type RDMACosts struct {
	Wire     float64 `json:"wire"`     // per byte on all of the host's ports together; 0: no limit
	Register float64 `json:"register"` // to register the memory of a message, and to deregister it
	Pin      float64 `json:"pin"`      // per byte registered
}

// work is the load that an algorithm puts on the busiest rank.
type work struct {
	hops             int64 // waits for others of its host
	rounds, messages int64
	bytes, hostBytes int64 // sent, by the rank and by its host
	reduced, copied  int64 // bytes
}

// prices is Costs in picoseconds. They are integers, so that all ranks make the same choice however their processors round.
type prices struct {
	hop, copy, reduce, latency, message, byte, wire int64

	onlyTCP                 bool // some member has no RDMA
	register, pin, rdmaWire int64
}

const once, aByte = 1e8, 100 // upper bounds of a fixed cost and of a per-byte cost

// picos bounds a cost, so that no sum overflows and nothing is free.
func picos(ns, most float64) int64 {
	if !(ns > 0) {
		return 1
	}
	return max(1, int64(min(ns, most)*1000))
}

// linesAHop is how many cache lines change hands, one after the other, when a rank waits for another: the word is taken for
// writing and read back, and so is the first of the data.
const linesAHop = 4

// include raises the prices to cover one more member, whose host has mates members. The slowest member sets the pace.
func (p *prices) include(m *Member, mates int) {
	c := &m.Costs
	hop := linesAHop * picos(c.Hop, once)
	if mates > m.Cores || c.Hop == 0 { // Hop is 0 if no second core was available to measure it
		hop += picos(c.Switch, once)
	}
	p.hop = max(p.hop, hop)
	p.message = max(p.message, picos(c.Message, once))
	p.copy, p.reduce = max(p.copy, picos(c.Copy, aByte)), max(p.reduce, picos(c.Reduce, aByte))
	p.byte, p.wire = max(p.byte, picos(c.Byte, aByte)), max(p.wire, picos(c.Wire, aByte))
	r := &m.RDMA
	p.onlyTCP = p.onlyTCP || *r == RDMACosts{}
	p.register, p.pin, p.rdmaWire = max(p.register, picos(r.Register, once)), max(p.pin, picos(r.Pin, aByte)), max(p.rdmaWire, picos(r.Wire, aByte))
}

// latencyOf returns the median latency. Each member measures it to the rendezvous, which may be close to some and was busy for others.
func latencyOf(ms []Member) int64 {
	all := make([]int64, len(ms))
	for i := range ms {
		all[i] = picos(ms[i].Costs.Latency, once)
	}
	slices.Sort(all)
	return all[len(all)/2]
}

func (p *prices) of(w work) time.Duration {
	waits := w.hops*p.hop/1000 + w.rounds*(p.latency/1000) + w.messages*(p.message/1000)
	perByte, perWireByte := p.byte, p.wire
	if !p.onlyTCP && w.bytes > w.messages*wire.MaxPayload {
		// The messages are read by RDMA. The reader asks the sender to register each, and copies it out of a staging buffer.
		waits += 2*w.rounds*(p.latency/1000) + w.messages*((2*p.message+p.register)/1000)
		perByte, perWireByte = p.pin+p.copy, p.rdmaWire
	}
	return time.Duration(waits + max(w.bytes*perByte/1000, w.hostBytes/1000*perWireByte) + (w.reduced*p.reduce+w.copied*p.copy)/1000)
}
