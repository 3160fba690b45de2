package fault

import (
	"cmp"
	"fmt"
	"slices"
)

// growth is the machine's part in admitting newcomers: as a member, and as the coordinator.
type growth struct {
	entered  uint64
	hold     *hold
	joiners  []joiner
	run      *run
	token    uint64
	next     Time    // not before
	patience int     // how often we gave up because somebody was not ready
	gone     []Nonce // joiners that other members say were members before this one was
}

// joiner is a process that asked this coordinator.
type joiner struct {
	Member // Slot as asked
	asked  Time
}

// hold is what keeps this member's caller in its Boundary.
type hold struct {
	by    ID
	token uint64
	at    uint64 // 0: the next one
	in    Set
	heard Time
	quiet *Quiet
	ready bool
	knows bool // how many Boundaries the caller had entered when it could pass no more
}

// run is a growth that this process coordinates.
type run struct {
	token   uint64
	joiners []Member // numbered
	counts  map[int]uint64
	at      uint64
	ready   Set
	stands  Time // since when the first one waits for the rest: held until all have counted, then standing there
	heard   Time // when a joiner asked last
	beat    Time
}

func (g *growth) due(m *Machine) (at Time) {
	by := func(t Time) {
		if t != 0 && (at == 0 || t < at) {
			at = t
		}
	}
	if g.run != nil {
		by(g.run.beat)
	} else if len(g.joiners) > 0 && m.proposer.pendingSince == 0 {
		by(max(g.next, m.now+m.cfg.BallotTimeout))
	}
	if g.hold != nil && m.acceptor.promised == (Ballot{}) {
		by(g.hold.heard + 2*m.cfg.HeartbeatLimit)
	}
	return at
}

// onJoin takes a joiner's request, or passes it on.
func (m *Machine) onJoin(p Member, epoch uint64) {
	for _, x := range m.view.Members {
		if x.Nonce == p.Nonce {
			m.log.welcomeAgain(x)
			return
		}
	}
	if h := m.log.evictionOf(p.Nonce); h != nil {
		m.disown(p, fmt.Sprintf("until epoch %d (%s)", h.value.Epoch, h.value.Why))
		return
	}
	if slices.Contains(m.growth.gone, p.Nonce) {
		m.disown(p, unaware)
		return
	}
	if epoch < m.view.Epoch {
		m.emit(Send{Nonce: p.Nonce, Msg: Stale{m.view}})
		return
	}
	if epoch > m.view.Epoch {
		return // it asks again
	}
	if c := m.judge.leader(m.proposer.verdict()); c != m.self {
		m.send(c, forwardedJoin{m.header(), p})
		return
	}
	if p.Slot >= m.view.Capacity {
		m.refuse(p, fmt.Sprintf("rank %d does not exist: the capacity is %d ranks", p.Slot, m.view.Capacity))
		return
	}
	i := slices.IndexFunc(m.growth.joiners, func(j joiner) bool { return j.Nonce == p.Nonce })
	if i < 0 {
		m.growth.joiners = append(m.growth.joiners, joiner{p, m.now})
		i = len(m.growth.joiners) - 1
	}
	m.growth.joiners[i].asked = m.now
	if r := m.growth.run; r != nil && slices.ContainsFunc(r.joiners, func(x Member) bool { return x.Nonce == p.Nonce }) {
		r.heard = m.now
	}
	if x := m.at(p.Slot); x != nil {
		m.judge.suspectReplaced(x.ID)
	}
}

// WasMember begins the reason of a Refused for a process that is refused only because it was a member: with a new nonce it is let
// in.
const WasMember = "this process was a member "

const unaware = "but was evicted before it learned of its admission"

// disown refuses one that was a member. It may come back as another process, unless one has its place by now.
func (m *Machine) disown(p Member, when string) {
	if m.at(p.Slot) != nil {
		m.refuse(p, fmt.Sprintf("another process is rank %d now: this one was a member %s", p.Slot, when))
		return
	}
	m.refuse(p, WasMember+when+": it will ask again as a new process")
}

// dropped gives those who were members until they were dropped, as far as this member knows: the others have no link to them
// any more. One that was cut off may not have heard of either, and asks a newcomer, which does not know.
func (m *Machine) dropped(ps []Member) (gone []Nonce) {
	for _, p := range ps {
		if m.log.evictionOf(p.Nonce) != nil {
			gone = append(gone, p.Nonce)
		}
	}
	return gone
}

func (m *Machine) refuse(p Member, why string) {
	m.emit(Send{Nonce: p.Nonce, Msg: Refused{why}})
	m.growth.joiners = slices.DeleteFunc(m.growth.joiners, func(j joiner) bool { return j.Nonce == p.Nonce })
}

// driveGrowth starts, keeps alive and ends growths.
func (m *Machine) driveGrowth(c ID, work bool) {
	g := &m.growth
	if h := g.hold; h != nil && m.acceptor.promised == (Ballot{}) && m.now-h.heard >= 2*m.cfg.HeartbeatLimit {
		m.note("rank %d, which coordinates a join, is silent: continuing without the join", h.by.Slot)
		g.hold = nil
		m.emit(Release{})
	}
	g.joiners = slices.DeleteFunc(g.joiners, func(j joiner) bool {
		return m.now-j.asked >= m.cfg.HeartbeatLimit ||
			slices.ContainsFunc(m.view.Members, func(p Member) bool { return p.Nonce == j.Nonce })
	})
	switch r := g.run; {
	case r != nil && (c != m.self || work && (m.proposer.attempt == nil || len(m.proposer.attempt.prepare.Joiners) == 0)):
		m.endGrowth("the view is changing")
	case r != nil && m.proposer.attempt != nil:
		if m.now >= r.beat {
			r.beat = m.now + m.cfg.HeartbeatLimit/2
		}
	case r != nil:
		m.keepGrowing(r)
	case c == m.self && !work && m.proposer.attempt == nil && len(g.joiners) > 0 && m.now >= g.next:
		m.startGrowth()
	}
}

// newcomers are the joiners that can come in now, numbered.
func (m *Machine) newcomers() (in []Member) {
	taken := m.all
	for _, j := range slices.Clone(m.growth.joiners) {
		p := j.Member
		if p.Slot < 0 {
			p.Slot = 0
			for p.Slot < m.view.Capacity && taken.Has(p.Slot) {
				p.Slot++
			}
			if p.Slot >= m.view.Capacity {
				m.refuse(j.Member, fmt.Sprintf("no rank is free: %d of %d ranks (the capacity) have a member",
					taken.Len(), m.view.Capacity))
				continue
			}
		}
		if taken.Has(p.Slot) {
			continue // of another joiner: after it
		}
		taken.Add(p.Slot)
		p.Inc = 1
		if p.Slot < len(m.view.Incs) {
			p.Inc = m.view.Incs[p.Slot] + 1
		}
		in = append(in, p)
	}
	slices.SortFunc(in, func(a, b Member) int { return cmp.Compare(a.Slot, b.Slot) })
	return in
}

// startGrowth stops everybody at the next Boundary.
func (m *Machine) startGrowth() {
	g := &m.growth
	in := m.newcomers()
	if len(in) == 0 {
		return
	}
	g.token++
	g.run = &run{token: g.token, joiners: in, counts: map[int]uint64{}, stands: m.now, heard: m.now, beat: m.now + m.cfg.HeartbeatLimit/2}
	for _, p := range m.view.Members {
		m.send(p.ID, holdRequest{m.header(), g.token, ranksOf(in)})
	}
}

// keepGrowing repeats what was not answered, and gives up when the joiners are gone or somebody is not ready for too long.
func (m *Machine) keepGrowing(r *run) {
	limit := m.cfg.HeartbeatLimit << min(m.growth.patience, 5)
	switch {
	case m.now-r.heard >= m.cfg.HeartbeatLimit:
		m.endGrowth("the joining process stopped asking")
		return
	case r.at != 0 && r.stands == 0 && !slices.EqualFunc(m.newcomers(), r.joiners, func(a, b Member) bool { return a.Nonce == b.Nonce }):
		m.endGrowth("the set of joining processes has changed")
		m.growth.next = m.now
		return
	case r.stands != 0 && m.now-r.stands >= limit:
		m.growth.patience++
		if r.at == 0 { // who is stopped does not count, and callers are held meanwhile
			m.endGrowth(fmt.Sprintf("%d of %d members did not answer in %v", len(m.view.Members)-len(r.counts), len(m.view.Members), limit))
		} else {
			m.endGrowth(fmt.Sprintf("ranks %v did not reach Boundary %d in %v", m.all.Minus(r.ready).Slots(), r.at, limit))
		}
		return
	}
	if m.now < r.beat {
		return
	}
	r.beat = m.now + m.cfg.HeartbeatLimit/4
	for _, p := range m.view.Members {
		if r.at == 0 {
			m.send(p.ID, holdRequest{m.header(), r.token, ranksOf(r.joiners)})
		} else {
			m.send(p.ID, holdAt{m.header(), r.token, r.at})
		}
	}
}

func (m *Machine) endGrowth(why string) {
	r := m.growth.run
	m.growth.run = nil
	m.growth.next = m.now + m.cfg.HeartbeatLimit/4
	for _, p := range m.view.Members {
		m.send(p.ID, holdRelease{m.header(), r.token})
	}
	m.note("the join is postponed: %s", why)
}

func (m *Machine) onEntered(count uint64) {
	g := &m.growth
	h := g.hold
	if count <= g.entered && (h == nil || h.knows) {
		return
	}
	g.entered = max(g.entered, count)
	if h != nil {
		h.knows = true
		m.send(h.by, boundaryCount{m.header(), h.token, g.entered})
	}
}

func (m *Machine) onGrowAsk(from ID, x holdRequest) {
	g := &m.growth
	if m.acceptor.promised != (Ballot{}) {
		return // an ordinary change is on
	}
	if h := g.hold; h == nil || h.by != from || h.token != x.Token {
		g.hold = &hold{by: from, token: x.Token, in: x.In}
		m.emit(Hold{0, x.In})
	}
	g.hold.heard = m.now
	if g.hold.knows { // else it is told when the host answers
		m.send(from, boundaryCount{m.header(), x.Token, g.entered})
	}
}

func (m *Machine) onGrowCount(from ID, x boundaryCount) {
	r := m.growth.run
	if r == nil || r.token != x.Token || m.proposer.attempt != nil {
		return
	}
	r.counts[from.Slot] = max(r.counts[from.Slot], x.Count)
	at := r.at
	if at == 0 && len(r.counts) == len(m.view.Members) {
		at = 1
		for _, n := range r.counts {
			at = max(at, n+1)
		}
	}
	if r.at != 0 && x.Count > r.at { // it was in that Boundary before it learned of the growth
		at = x.Count + 1
	}
	if at != r.at {
		r.at, r.ready, r.stands = at, Set{}, 0
		for _, p := range m.view.Members {
			m.send(p.ID, holdAt{m.header(), r.token, at})
		}
	}
}

func (m *Machine) onGrowAt(from ID, x holdAt) {
	g := &m.growth
	h := g.hold
	if h == nil || h.by != from || h.token != x.Token {
		if m.acceptor.promised == (Ballot{}) {
			m.send(from, holdRefused{m.header(), x.Token, nil})
		}
		return
	}
	h.heard = m.now
	if h.at != x.At {
		h.at, h.ready = x.At, false
		m.emit(Hold{x.At, h.in})
	}
	m.checkReady()
}

func (m *Machine) onQuiet(e Quiet) {
	h := m.growth.hold
	switch {
	case h == nil:
	case e.Count == 0: // it goes on; what it attached counts if we have promised already
		if h.quiet != nil {
			h.quiet.Count = 0
		}
		h.ready = false
	default:
		h.quiet = &e
		h.ready = false
		m.checkReady()
	}
}

// checkReady tells the coordinator once we stand where it wants us.
func (m *Machine) checkReady() {
	if h := m.growth.hold; h.at != 0 && h.quiet != nil && h.quiet.Count == h.at {
		h.ready = true
		m.send(h.by, holdReady{m.header(), h.token, h.at})
	}
}

// standsIn says whether this member stands quiet in the Boundary of a growth, as its prepare demands.
func (m *Machine) standsIn(by ID, token, at uint64) bool {
	h := m.growth.hold
	return h != nil && h.by == by && h.token == token && h.at == at && h.ready
}

// onGrowReady starts the ballot when all stand.
func (m *Machine) onGrowReady(from ID, x holdReady) {
	r := m.growth.run
	if r == nil || r.token != x.Token || r.at != x.At || m.proposer.attempt != nil {
		return
	}
	if r.stands == 0 {
		r.stands = m.now
	}
	r.ready.Add(from.Slot)
	if r.ready != m.all || m.acceptor.promised != (Ballot{}) {
		return
	}
	// Only those who still ask.
	in := slices.DeleteFunc(slices.Clone(r.joiners), func(p Member) bool {
		return !slices.ContainsFunc(m.growth.joiners, func(j joiner) bool { return j.Nonce == p.Nonce })
	})
	v := m.proposer.verdict()
	if len(in) == 0 || !v.isEmpty() {
		return // drive ends it
	}
	m.proposer.sendPrepare(prepare{Token: r.token, At: r.at, Joiners: in})
}

// onGrowNo gives the growth up: a member went on.
func (m *Machine) onGrowNo(from ID, x holdRefused) {
	r := m.growth.run
	if r == nil || r.token != x.Token {
		return
	}
	for _, p := range r.joiners {
		if slices.Contains(x.Gone, p.Nonce) && !slices.Contains(m.growth.gone, p.Nonce) {
			m.growth.gone = append(m.growth.gone, p.Nonce)
			m.disown(p, unaware)
		}
	}
	if m.proposer.attempt == nil {
		m.endGrowth(fmt.Sprintf("rank %d went on", from.Slot))
		return
	}
	if !m.proposer.attempt.accepting && len(m.proposer.attempt.prepare.Joiners) > 0 { // what we closed must be reopened: an ordinary change
		m.proposer.start(m.proposer.verdict())
	}
}

func (m *Machine) onGrowOff(from ID, x holdRelease) {
	if h := m.growth.hold; h != nil && h.by == from && h.token == x.Token && m.acceptor.promised == (Ballot{}) {
		m.growth.hold = nil
		m.emit(Release{})
	}
}

func (m *Machine) refuses(from ID, x *prepare) bool {
	gone := m.dropped(x.Joiners)
	if len(gone) == 0 && (len(x.Joiners) == 0 || m.standsIn(from, x.Token, x.At)) {
		return false
	}
	m.send(from, holdRefused{m.header(), x.Token, gone})
	return true
}
