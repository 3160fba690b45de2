package plan

import "time"

// tcpRelaySkew is what a relay costs over TCP beyond its hop. It waits for the slowest rank of its host, whose threads sleep in the kernel
// between frames. The measured costs are those of ranks that are awake.
const tcpRelaySkew = int64(time.Millisecond)

// Relays reports whether a rank should send the rows of an expert-parallel step through one rank of each other host. direct and relayed are
// the bytes that it sends and gets back in the two ways. The other ranks of its host are assumed to send as much. Forcing TwoLevel always
// chooses relays, and forcing OneShot never does.
func (p *Planner) Relays(direct, relayed int, onGPU bool) bool {
	switch p.opts.Force {
	case TwoLevel:
		return true
	case OneShot:
		return false
	}
	saved, c := int64(direct-relayed), &p.prices
	hop := int64(c.of(work{hops: 1, rounds: 1, messages: p.most}))
	gather := int64(direct) * c.copy / 1000 // without relays, the rows arrive in their final positions
	switch {
	case c.onlyTCP:
		return max(saved*c.byte/1000, saved*p.most/1000*c.wire) > hop+gather+tcpRelaySkew
	case onGPU: // the host copies nothing, but waits for the GPU once more in each half
		return saved*p.most/1000*c.rdmaWire > 2*hop
	}
	return saved*p.most/1000*c.rdmaWire > hop+gather
}
