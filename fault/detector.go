package fault

import (
	"fmt"
	"slices"
	"time"
)

// detector is the failure detector. It collects evidence on which members are alive and reachable, and decides nothing.
//
// Deaths are final. Silence can be taken back, and proves nothing by itself: the member may be stopped, or only our link to it may
// be broken. So the detector asks another member on the silent one's host, and probes it through a third host (probe.go).
// Evidence outlives an epoch, and is dropped only with the member that it concerns.
type detector struct {
	*env
	reports reportTable // the evidence of the other members
	probes  prober

	died         []ID        // the deaths that the driver has reported; for a neighbour that is proof, and allows a proxy vote
	reportedDead []ID        // the deaths that other members have reported
	gaveUp       []suspicion // the members whose Machine has ended with NoQuorum; they will not vote any more
	silent       []ID        // members of other hosts whose heartbeats have stopped
	stalled      []ID        // the silent members whose heartbeats arrive, but no data
	vouched      []ID        // the silent members that a neighbour of theirs has confirmed to be alive
	superseded   []ID        // in a stateless job: the silent members for whose rank a joiner has asked
	queries      []query     // the questions about silent members that were sent to their hosts

	carried map[int]Time // by rank: when data last moved on the link to a member whose answer was awaited

	// quorumWatch sets the following two fields.
	graceUntil Time // silence evicts nobody before this time
	awaited    Set  // the members whose votes this process lacks while it waits for a quorum
}

// query is a question whether the member about is alive. peer is the member that it was sent to or received from.
type query struct{ about, peer ID }

// maxExtensions limits how long an answer may be queued behind data. It is a multiple of the answer's normal time limit.
const maxExtensions = 30

func newDetector(e *env) *detector {
	reports := reportTable{withdrawn: map[ID]withdrawal{}}
	return &detector{env: e, reports: reports, probes: prober{env: e}, carried: map[int]Time{}}
}

func (d *detector) isDead(id ID) bool {
	return slices.Contains(d.died, id) || slices.Contains(d.reportedDead, id)
}

func (d *detector) isSilent(id ID) bool { return slices.Contains(d.silent, id) }

// responsive reports whether a member is neither dead nor silent.
func (d *detector) responsive(id ID) bool { return !d.isDead(id) && !d.isSilent(id) }

func (d *detector) hasGivenUp(id ID) bool {
	return slices.ContainsFunc(d.gaveUp, func(s suspicion) bool { return s.ID == id })
}

// broadcast sends a message to all other members that are not known to be dead.
func (d *detector) broadcast(x Msg) {
	for _, p := range d.view.Members {
		if p.ID != d.self && !d.isDead(p.ID) {
			d.send(p.ID, x)
		}
	}
}

// resend sends a periodic message. During a wait for a quorum it skips silent members, on whose links such messages would pile up.
func (d *detector) resend(to ID, x Msg) {
	if none(d.awaited) || !d.isSilent(to) {
		d.send(to, x)
	}
}

// onDied records a death that the driver reports, and returns whether it is new.
func (d *detector) onDied(id ID) bool {
	if id == d.self || slices.Contains(d.died, id) {
		return false
	}
	d.died = append(d.died, id)
	return true
}

func (d *detector) onReportedDead(id ID) {
	if id != d.self && !d.isDead(id) {
		d.reportedDead = append(d.reportedDead, id)
	}
}

// onGaveUp records that a member has ended without a quorum, and returns whether that is new.
func (d *detector) onGaveUp(id ID) bool {
	if d.member(id) == nil || id == d.self || d.hasGivenUp(id) {
		return false
	}
	d.gaveUp = append(d.gaveUp, suspicion{ID: id, Kind: CauseLink, Why: fmt.Sprintf("rank %d gave up waiting for a quorum", id.Slot)})
	return true
}

// onSilent records that a member is silent. It ignores members of this host, whose deaths the kernel reports.
func (d *detector) onSilent(id ID) {
	p := d.member(id)
	if id != d.self && !d.isSilent(id) && (p == nil || p.Host != d.host) {
		d.silent = append(d.silent, id)
	}
}

func (d *detector) onStalled(id ID) {
	d.onSilent(id)
	if d.isSilent(id) && !slices.Contains(d.stalled, id) {
		d.stalled = append(d.stalled, id)
	}
}

// onJoinRequest notes that a process asks for a rank. If that rank's member is silent, it has probably been replaced. That does not prove
// that the member is dead, so its only effect is that a stateless job stops waiting for a quorum sooner.
func (d *detector) onJoinRequest(joiner *Member) {
	p := d.at(joiner.Slot)
	if d.cfg.Stateless && p != nil && p.Nonce != joiner.Nonce && d.isSilent(p.ID) && !slices.Contains(d.superseded, p.ID) {
		d.superseded = append(d.superseded, p.ID)
	}
}

// onHeard records that a member responds again, and returns whether it was silent.
func (d *detector) onHeard(id ID) bool {
	if !d.isSilent(id) {
		return false
	}
	d.forgetSilence(func(x ID) bool { return x == id })
	d.send(id, catchUpRequest{d.header()}) // either side may have missed a view change
	return true
}

func (d *detector) forgetSilence(of func(ID) bool) {
	d.silent = slices.DeleteFunc(d.silent, of)
	d.stalled = slices.DeleteFunc(d.stalled, of)
	d.vouched = slices.DeleteFunc(d.vouched, of)
	d.superseded = slices.DeleteFunc(d.superseded, of)
	d.queries = slices.DeleteFunc(d.queries, func(q query) bool { return of(q.about) })
	d.probes.stop(of)
}

// onReports stores the reports of other members. It adopts the deaths that they report. It drops their suspicions of silent members,
// because a member evicts for silence only on its own evidence. report.Silent still tells whom each of them does not hear.
func (d *detector) onReports(reports []report) {
	for _, r := range reports {
		if d.member(r.From) == nil || r.From == d.self {
			continue
		}
		var kept []suspicion
		for _, s := range r.Suspects {
			if s.Kind == CauseDied {
				d.onReportedDead(s.ID)
			} else if s.Kind != CauseSilent {
				kept = append(kept, s)
			}
		}
		r.Suspects = kept
		d.reports.store(r)
	}
}

// investigate tries to learn whether each silent member is alive. It asks a neighbour of that member, and probes the member through a third
// host.
func (d *detector) investigate() {
	for _, id := range d.silent {
		p := d.member(id)
		if p == nil || d.isDead(id) {
			continue
		}
		d.probes.probe(id, d.hearer(id.Slot))
		neighbour := d.neighbour(p)
		if neighbour == nil || slices.Contains(d.queries, query{id, neighbour.ID}) {
			continue
		}
		d.queries = append(d.queries, query{id, neighbour.ID})
		d.send(neighbour.ID, livenessQuery{d.header(), id})
	}
}

// neighbour returns a responsive member on p's host, or nil.
func (d *detector) neighbour(p *Member) *Member {
	ranks := d.hosts[p.Host]
	for rank := ranks.Next(0); rank >= 0; rank = ranks.Next(rank + 1) {
		if q := d.at(rank); q.ID != p.ID && d.responsive(q.ID) {
			return q
		}
	}
	return nil
}

// hearer returns a responsive member on another host whose report does not list the given rank as silent, or nil. That does not prove that
// the rank is alive: the hearer may have been paused, and may not have noticed the silence yet.
func (d *detector) hearer(rank int) *Member {
	p := d.at(rank)
	for i := range d.reports.byRank {
		r := &d.reports.byRank[i]
		if r.Silent.Has(rank) || r.From.Slot == rank {
			continue
		}
		if q := d.member(r.From); q != nil && q.Host != p.Host && d.responsive(q.ID) {
			return q
		}
	}
	return nil
}

// onQuery handles the question whether a member is alive. It answers if that member is on this host, and otherwise relays the question to
// it.
func (d *detector) onQuery(from ID, x livenessQuery) {
	switch p := d.member(x.ID); {
	case slices.Contains(d.died, x.ID):
		d.send(from, livenessReply{d.header(), x.ID, true})
	case p != nil && p.Host == d.host:
		d.send(from, livenessReply{d.header(), x.ID, false})
	case p != nil:
		d.probes.relayQuery(from, x)
	}
}

func (d *detector) onReply(from ID, x livenessReply) {
	subject, sender := d.member(x.ID), d.member(from)
	switch {
	case subject == nil || sender == nil:
	case from == x.ID:
		d.probes.relayReply(x)
	case subject.Host != sender.Host:
		d.probes.onReply(x.ID)
	case x.Dead:
		d.onReportedDead(x.ID)
	default:
		if d.isSilent(x.ID) && !slices.Contains(d.vouched, x.ID) {
			d.vouched = append(d.vouched, x.ID)
		}
		d.note("rank %d does not respond, but rank %d on the same host reports it alive: it is late, not lost", x.ID.Slot, from.Slot)
	}
}

// deadNeighbours returns the members of this host that the kernel has proved dead.
func (d *detector) deadNeighbours() (ids []ID) {
	for _, p := range d.view.Members {
		if p.Host == d.host && slices.Contains(d.died, p.ID) {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// reachable returns the members whose votes this process can expect. A silent member counts if a responsive neighbour has vouched
// for it. A dead member counts if its host has a reachable member, which votes as its proxy.
func (d *detector) reachable() Set {
	voters := d.all
	for _, id := range d.silent {
		if p := d.member(id); p != nil && (!slices.Contains(d.vouched, id) || d.neighbour(p) == nil) {
			voters.Del(id.Slot)
		}
	}
	for _, s := range d.gaveUp {
		if d.member(s.ID) != nil {
			voters.Del(s.ID.Slot)
		}
	}
	var dead []*Member
	for _, ids := range [][]ID{d.died, d.reportedDead} {
		for _, id := range ids {
			if p := d.member(id); p != nil {
				voters.Del(id.Slot)
				dead = append(dead, p)
			}
		}
	}
	alive := voters
	for _, p := range dead {
		if !none(d.hosts[p.Host].And(alive)) {
			voters.Add(p.Slot)
		}
	}
	return voters
}

// possibleVoters returns the members whose votes may ever arrive: all members of each host on which one may still be running.
func (d *detector) possibleVoters() (voters Set) {
	for _, p := range d.view.Members {
		if !d.isDead(p.ID) && !d.hasGivenUp(p.ID) && !slices.Contains(d.superseded, p.ID) {
			voters = voters.Or(d.hosts[p.Host])
		}
	}
	return voters
}

// inGrace reports whether silence is currently no reason for an eviction.
func (d *detector) inGrace() bool { return d.now < d.graceUntil }

// startGrace restarts the grace period, in which silence evicts nobody. The period is long enough for hosts that return one heartbeat limit
// apart. It also includes a fixed time for ARP and TCP to reconnect, which a shorter heartbeat limit does not speed up.
func (d *detector) startGrace() {
	limit := d.cfg.HeartbeatLimit
	d.graceUntil = d.now + min(limit+max(2*limit, 2*time.Second), d.cfg.QuorumTimeout)
}

// report returns this process's own evidence of silent and dead members.
func (d *detector) report() report {
	r := report{From: d.self}
	for _, id := range d.silent {
		p := d.member(id)
		if p == nil || d.isDead(id) {
			continue
		}
		r.Silent.Add(id.Slot)
		if slices.Contains(d.stalled, id) {
			r.Stalled.Add(id.Slot)
		}
		if d.neighbour(p) == nil {
			r.Suspects = append(r.Suspects, suspicion{ID: id, Kind: CauseSilent, Why: fmt.Sprintf(
				"rank %d sent no heartbeat for %v to rank %d, and no rank on its host reports it alive", id.Slot, d.cfg.HeartbeatLimit, d.self.Slot)})
		}
	}
	for _, id := range d.died {
		p := d.member(id)
		if p == nil {
			continue
		}
		why := fmt.Sprintf("rank %d died (seen by the kernel of rank %d's host)", id.Slot, d.self.Slot)
		if p.Host != d.host {
			why = fmt.Sprintf("rank %d died (reported by its host)", id.Slot)
		}
		r.Suspects = append(r.Suspects, suspicion{ID: id, Kind: CauseDied, Why: why})
	}
	for _, id := range d.reportedDead {
		if d.member(id) != nil && !slices.Contains(d.died, id) {
			r.Suspects = append(r.Suspects, suspicion{ID: id, Kind: CauseDied,
				Why: fmt.Sprintf("rank %d died (seen by the kernel of its host)", id.Slot)})
		}
	}
	return r
}

// silences returns, for each rank, the members that it does not hear. It returns nil if no two members can be reporting each other as
// silent. That is the common case: when a host dies, all others report its silence, but it reports nothing.
func (d *detector) silences(own *report) map[int]Set {
	reporters, reported := d.reports.reporters, d.reports.reported.Or(own.Silent)
	if !none(own.Silent) {
		reporters.Add(d.self.Slot)
	}
	alive := d.probes.alive()
	if none(reporters.And(reported)) && len(alive) == 0 {
		return nil
	}
	silences := map[int]Set{d.self.Slot: own.Silent}
	for i := range d.reports.byRank {
		silences[d.reports.byRank[i].From.Slot] = d.reports.byRank[i].Silent
	}
	// this member answers probes through others but is silent to us, so our link to it is broken even if it has reported nothing
	for _, rank := range alive {
		unheard := silences[rank]
		unheard.Add(d.self.Slot)
		silences[rank] = unheard
	}
	return silences
}

// describeStall describes a stalled link of a rank, as the reason for its eviction. It returns "" if no member has reported one.
func (d *detector) describeStall(rank int, own *report) string {
	for _, r := range append([]report{*own}, d.reports.byRank...) {
		other := r.From.Slot
		if other == rank {
			other = r.Stalled.Next(0)
		} else if !r.Stalled.Has(rank) {
			continue
		}
		if other >= 0 {
			return fmt.Sprintf("the link between rank %d and rank %d passes heartbeats but no data: check that the MTU is the same along its path", rank, other)
		}
	}
	return ""
}

// due returns the time of the next probe, or 0.
func (d *detector) due() (at Time) {
	for _, p := range d.probes.running {
		if d.member(p.target) != nil && !d.isDead(p.target) {
			at = earliest(at, p.nextAt)
		}
	}
	return at
}

// newEpoch drops the evidence on evicted members. joined are the ranks that have a new member.
func (d *detector) newEpoch(joined Set) {
	d.reports.newEpoch(d.env, joined)
	d.died = slices.DeleteFunc(d.died, d.wasEvicted)
	d.reportedDead = slices.DeleteFunc(d.reportedDead, d.wasEvicted)
	d.gaveUp = slices.DeleteFunc(d.gaveUp, func(s suspicion) bool { return d.wasEvicted(s.ID) })
	d.forgetSilence(d.wasEvicted)
	d.queries = slices.DeleteFunc(d.queries, func(q query) bool { return d.wasEvicted(q.peer) })
	d.probes.relayed = nil
}
