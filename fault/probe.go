package fault

import "slices"

// prober runs indirect probes, as SWIM does: it asks a silent member for a reply through a third member. Steady replies prove that
// the member is alive, and therefore that only the direct link is broken. It also relays the probes of other members.
type prober struct {
	*env
	running []probe
	relayed []query // the questions that this process has passed on, each with the member that asked
}

type probe struct {
	target      ID
	nextAt      Time // when to ask again
	first, last Time // the times of the first and the last reply in the current unbroken series; 0: there was no reply
}

// probe asks target, through the member via, whether it is alive. It repeats that every quarter of HeartbeatLimit. It also waits that long
// before the first question, because a member that is really gone has usually been reported by then. If via is nil, the probe ends.
func (p *prober) probe(target ID, via *Member) {
	next := p.now + p.cfg.HeartbeatLimit/4
	switch running := p.find(target); {
	case via == nil:
		p.stop(func(id ID) bool { return id == target })
	case running == nil:
		p.running = append(p.running, probe{target: target, nextAt: next})
	case p.now >= running.nextAt:
		running.nextAt = next
		p.send(via.ID, livenessQuery{p.header(), target})
	}
}

func (p *prober) find(target ID) *probe {
	if i := slices.IndexFunc(p.running, func(x probe) bool { return x.target == target }); i >= 0 {
		return &p.running[i]
	}
	return nil
}

func (p *prober) stop(of func(ID) bool) {
	p.running = slices.DeleteFunc(p.running, func(x probe) bool { return of(x.target) })
}

func (p *prober) onReply(target ID) {
	x := p.find(target)
	if x == nil {
		return
	}
	if x.first == 0 || p.now-x.last > p.cfg.HeartbeatLimit {
		x.first = p.now
	}
	x.last = p.now
}

// alive returns the ranks that have been replying for a while. One reply does not show a broken link: a paused member also replies when it
// resumes, just before its heartbeats arrive again.
func (p *prober) alive() (ranks []int) {
	limit := p.cfg.HeartbeatLimit
	for _, x := range p.running {
		steady := x.first != 0 && x.last-x.first >= limit/4 && p.now-x.last <= limit
		if steady && p.member(x.target) != nil {
			ranks = append(ranks, x.target.Slot)
		}
	}
	return ranks
}

func (p *prober) relayQuery(from ID, x livenessQuery) {
	if q := (query{x.ID, from}); !slices.Contains(p.relayed, q) {
		p.relayed = append(p.relayed, q)
		p.send(x.ID, x)
	}
}

// relayReply forwards a member's reply to all members that have probed it through this process.
func (p *prober) relayReply(x livenessReply) {
	for _, q := range p.relayed {
		if q.about == x.ID {
			p.send(q.peer, x)
		}
	}
	p.relayed = slices.DeleteFunc(p.relayed, func(q query) bool { return q.about == x.ID })
}
