package p2p

import (
	"fmt"
	"slices"
	"time"
)

// fromJoiner is the SetDigest in the frames of a message whose sender is on probation. Messages have no other use
// for that field.
const fromJoiner = 1

func (p *Mailbox) onProbation() bool { return p.cfg.OnProbation != nil && p.cfg.OnProbation() }

// blamesSender reports whether it is the sender's mistake that a message does not fit its receive.
func (p *Mailbox) blamesSender(m *message) bool {
	return m.fromJoiner && p.cfg.Rejected != nil && !p.onProbation()
}

// reject has the sender of a message evicted, because the message does not fit c. It drops that message
// and the sender's later ones with its tag, so c ends as if the sender had died before. The caller holds p.mu.
func (p *Mailbox) reject(c *Call, m *message) {
	why := fmt.Sprintf("it called send with %d bytes and tag %d, but rank %d called receive with %d bytes",
		m.length, m.tag, p.cfg.Slots[p.cfg.Rank], len(c.data))
	p.cfg.Rejected(m.rank, m.inc, why)
	in := &p.flows[m.rank].in
	in.rejected = in.rejected || in.inc == m.inc
	for _, x := range slices.Clone(p.unexpected[m.key]) {
		if x.inc != m.inc {
			continue
		}
		if in.partial == x {
			in.partial = nil
		}
		p.remove(x)
		in.release(x)
	}
}

// Frames returns the number of frames that have arrived. While it rises, a wait may be for data in transit.
func (p *Mailbox) Frames() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.frames
}

// Describe returns the call that is blocked in the wait seq, and the rank that it waits for. ending is true if
// the wait is over or needs no other rank to end, because it is copying its message, or because the program has
// given it less time than the group's timeout.
func (p *Mailbox) Describe(seq uint64) (call string, rank int, ending bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := slices.IndexFunc(p.waits, func(w Wait) bool { return w.Seq == seq })
	if i < 0 {
		return "", p.cfg.Rank, true
	}
	w := &p.waits[i]
	limit := w.call.limit
	if end, ok := w.ctx.Deadline(); ok {
		limit = min(limit, time.Until(end)+p.proc.Now()-w.Since)
	}
	return w.call.String(), w.Rank, w.call.fetching || limit < p.cfg.Timeout
}
