package plan

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
)

// Costs holds the times that a host has measured for basic actions, in nanoseconds.
type Costs struct {
	Hop     float64 `json:"hop"`     // the time until a core that spins on a word sees another core's store
	Switch  float64 `json:"switch"`  // the time to switch a core to another process that is waiting for it
	Copy    float64 `json:"copy"`    // the time per byte to copy data that is in the last-level cache
	Reduce  float64 `json:"reduce"`  // the time per byte of one source to sum f32 data in that cache
	Latency float64 `json:"latency"` // the transit time of a small frame over TCP, not counting Message
	Message float64 `json:"message"` // CPU time to send one small frame and receive one
	Byte    float64 `json:"byte"`    // CPU time per additional byte, sent and received
	Wire    float64 `json:"wire"`    // the time per byte on the host's network interface, which its ranks share; 0: no limit
}

// Fields lists the costs, in the order in which they are declared.
func (c *Costs) Fields() [8]*float64 {
	return [...]*float64{&c.Hop, &c.Switch, &c.Copy, &c.Reduce, &c.Latency, &c.Message, &c.Byte, &c.Wire}
}

// RDMACosts is what large messages cost a host that has RDMA, in nanoseconds. It is the zero value on other hosts.
type RDMACosts struct {
	Wire     float64 `json:"wire"`     // the time per byte on all of the host's ports together; 0: no limit
	Register float64 `json:"register"` // the time to register the memory of a message and to deregister it again
	Pin      float64 `json:"pin"`      // the additional time per registered byte
}

// work is the load that an algorithm puts on the busiest rank.
type work struct {
	hops             int64 // how often the rank waits for other ranks of its host
	rounds, messages int64
	bytes, hostBytes int64 // the bytes that the rank sends, and that all ranks of its host send together
	reduced, copied  int64 // the bytes that the rank reduces and copies
}

// prices holds the values of Costs in picoseconds. They are integers, so that all ranks make the same choice however their processors
// round.
type prices struct {
	hop, copy, reduce, latency, message, byte, wire int64

	onlyTCP                 bool // some member has no RDMA
	register, pin, rdmaWire int64
}

const once, aByte = 1e8, 100 // the upper bounds, in nanoseconds, of a fixed cost and of a cost per byte

// picos converts a cost to picoseconds. It clamps the result, so that no sum overflows and no cost is zero.
func picos(ns, most float64) int64 {
	if !(ns > 0) {
		return 1
	}
	return max(1, int64(min(ns, most)*1000))
}

// linesAHop is how many cache lines move between cores, one after the other, when a rank waits for another. The flag's line moves to the
// writer and back to the reader, and so does the first line of the data.
const linesAHop = 4

// include raises the prices to those of one more member, since the slowest member sets the pace. mates is the number of members on its
// host.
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

// latencyOf returns the median of the members' latencies. Each member has measured its own to the rendezvous. The median discounts members
// that are on the rendezvous's host, or that measured while it was busy.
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
	if !p.onlyTCP && w.messages > 0 && w.bytes > w.messages*wire.MaxPayload {
		// The receivers read the messages by RDMA. For each message, the reader asks the sender to register the memory, and later copies
		// the data out of a staging buffer. A message is pinned on one port only, so each byte is charged once.
		waits += 2*w.rounds*(p.latency/1000) + w.messages*((2*p.message+p.register)/1000)
		perByte, perWireByte = p.pin+p.copy, p.rdmaWire
	}
	return time.Duration(waits + max(w.bytes*perByte/1000, w.hostBytes/1000*perWireByte) + (w.reduced*p.reduce+w.copied*p.copy)/1000)
}
