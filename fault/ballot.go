package fault

import (
	"cmp"
	"fmt"
	"slices"
)

// attempt is a ballot of ours.
type attempt struct {
	ballot   Ballot
	prep     prepare
	fails    []cutRequest
	from     Time // when it began
	beat     Time // when to show next that we live
	beats    int
	promises []receivedPromise // by slot
	own      Set               // who promised
	best     Ballot            // the highest accepted that was reported
	found    Value
	asking   bool // accept has been sent
	since    Time // when what we wait for was asked first: promises, or acceptances
	witness  bool // the witness has promised, or accepted
	value    Value
	votes    Set // who promised, or accepted, with the dead that they vote for
}

// drive does what is due. It returns true when there may be more to do.
func (m *Machine) drive() bool {
	m.detector.investigate()
	m.driveBlame()
	m.judge.expireStandDown()
	m.watchQuorum()
	if m.over {
		return false
	}
	drop, fails := m.currentVerdict()
	work := len(drop) > 0 || len(fails) > 0 || m.acceptor.promised != (Ballot{})
	switch {
	case !work:
		m.workAt, m.takeAt, m.tries, m.quorum.starved = 0, 0, 0, 0
	case m.workAt == 0:
		m.workAt = m.now
	}
	c := m.judge.leader(verdict{evict: drop})
	m.reporter.publish(c, m.acceptor.promised, work)
	switch {
	case m.att != nil:
		if m.decide(drop, fails) {
			return true
		}
	case work && m.mayStart(c, drop):
		m.begin(drop, fails, nil)
		return true
	}
	m.driveGrowth(c, work)
	return false
}

// mayStart says whether it is our turn to start a ballot.
func (m *Machine) mayStart(c ID, drop []suspicion) bool {
	if c == m.self {
		owner := m.at(int(m.acceptor.promised.Slot))
		lost := owner == nil || m.detector.isSilent(owner.ID) || slices.ContainsFunc(drop, func(s suspicion) bool {
			return s.ID == owner.ID && s.Kind == CauseDied
		})
		if m.acceptor.promised == (Ballot{}) || lost {
			return true
		}
	}
	if m.takeAt == 0 {
		m.resetTake()
	}
	return m.now >= m.takeAt && m.now >= m.judge.standDownUntil
}

// begin starts a ballot: an ordinary one, or a growth.
func (m *Machine) begin(drop []suspicion, fails []cutRequest, grow *prepare) {
	if m.att == nil {
		clear(m.unanswered) // while others had the say, nobody owed us a word
	}
	m.tries++
	m.takeAt = 0
	m.maxNum++
	b := Ballot{m.maxNum, uint16(m.self.Slot)}
	a := &attempt{ballot: b, from: m.now, since: m.now, fails: fails}
	if grow != nil {
		a.prep = *grow
	}
	a.prep.header, a.prep.Ballot, a.prep.Suspects = m.header(), b, drop
	var named Set
	for _, s := range drop {
		named.Add(s.ID.Slot)
	}
	for _, f := range fails {
		a.prep.Groups = append(a.prep.Groups, f.Group)
	}
	for _, j := range a.prep.Joiners {
		named.Add(j.Slot)
	}
	a.prep.Groups = m.groups.containing(a.prep.Groups, named)
	a.beat = m.now + m.round()/2
	m.att = a
	for _, p := range m.view.Members {
		if m.detector.isDead(p.ID) {
			continue
		}
		if _, ok := m.unanswered[p.Slot]; !ok {
			m.unanswered[p.Slot] = m.now
		}
		m.send(p.ID, a.prep)
	}
}

func (m *Machine) onPromise(from ID, x promise) {
	m.detector.onReports(x.Reports)
	for _, id := range x.Gone {
		m.detector.onReportedDead(id)
	}
	a := m.att
	if a == nil || x.Ballot != a.ballot || a.asking {
		return
	}
	delete(m.unanswered, from.Slot)
	i, ok := slices.BinarySearchFunc(a.promises, from, func(v receivedPromise, id ID) int { return cmp.Compare(v.from.Slot, id.Slot) })
	if ok {
		a.promises[i].promise = x
		a.votes = a.own // it may vote for fewer now
		for _, v := range a.promises {
			a.votes = a.votes.Or(m.proxied(v.from, v.Dead))
		}
	} else {
		a.promises = slices.Insert(a.promises, i, receivedPromise{from, x})
		a.own.Add(from.Slot)
		a.votes.Add(from.Slot)
		a.votes = a.votes.Or(m.proxied(from, x.Dead))
	}
	if a.best.Less(x.Accepted) {
		a.best, a.found = x.Accepted, x.Value
	}
}

// onNack yields to a higher ballot.
func (m *Machine) onNack(x nack) {
	m.maxNum = max(m.maxNum, x.Promised.Num)
	if m.att != nil && m.att.ballot == x.Ballot {
		m.att = nil
		m.resetTake()
	}
}

func (m *Machine) onAccepted(from ID, x accepted) {
	a := m.att
	if a == nil || !a.asking || x.Ballot != a.ballot {
		return
	}
	a.votes.Add(from.Slot)
	a.votes = a.votes.Or(m.proxied(from, x.Dead))
}

// proxied are the dead that a living process of their host votes for.
func (m *Machine) proxied(by ID, dead []ID) (s Set) {
	for _, id := range dead {
		if p := m.member(id); p != nil && p.Host == m.member(by).Host {
			s.Add(id.Slot)
		}
	}
	return s
}

// decide brings our ballot on, and returns true when it did something.
func (m *Machine) decide(drop []suspicion, fails []cutRequest) bool {
	a := m.att
	if a.asking {
		if m.enough(a.votes, a.witness) {
			v := a.value
			m.publish(v)
			m.install(&v)
			return true
		}
		m.askWitness(a)
		m.beat(a)
		return false
	}
	if !m.enough(m.votes(a), a.witness) {
		m.askWitness(a)
		m.beat(a)
		return false
	}
	if a.best != (Ballot{}) {
		m.propose(a.found) // it may be chosen already
		return true
	}
	if m.unnamed(a, drop, fails) {
		m.begin(drop, fails, nil)
		return true
	}
	if len(a.prep.Joiners) > 0 {
		switch {
		case len(drop) > 0 || len(fails) > 0 || m.now-a.from > m.cfg.HeartbeatLimit:
			m.begin(drop, fails, nil) // the growth is off
			return true
		case a.own != m.all:
			m.beat(a)
			return false
		}
	}
	for _, s := range drop {
		if s.ID == m.self && s.Kind == CauseLink {
			m.stepBack(s, drop)
			return true
		}
	}
	undecided := m.judge.brokenSince != 0 && m.now-m.judge.brokenSince < m.cfg.HeartbeatLimit/4 && len(drop)+len(fails) == 0
	if undecided || m.worthWaiting(a) {
		m.beat(a)
		return false
	}
	v, missing := planValue(m.view, a.promises, intent{drop, fails, a.prep.Joiners, a.prep.At})
	if m.overdue(missing, drop) {
		drop, fails = m.currentVerdict()
		m.begin(drop, fails, nil)
		return true
	}
	if !missing.Empty() {
		m.beat(a)
		return false
	}
	if v.Stay.Empty() && len(v.New) == 0 && len(m.view.Members) > 0 {
		v.Cuts = nil // everybody left
	}
	m.propose(v)
	return true
}

// unnamed says that there is somebody to drop, or a group to cut, that our prepare did not name.
func (m *Machine) unnamed(a *attempt, drop []suspicion, fails []cutRequest) bool {
	for _, s := range drop {
		if !slices.ContainsFunc(a.prep.Suspects, func(x suspicion) bool { return x.ID == s.ID }) {
			return true
		}
	}
	for _, f := range fails {
		if !slices.Contains(a.prep.Groups, f.Group) {
			return true
		}
	}
	return false
}

// overdue finds members of whom we have waited long enough for a word, and takes them for lost.
func (m *Machine) overdue(missing Set, drop []suspicion) (found bool) {
	if m.detector.inGrace() {
		return false
	}
	for s := missing.Next(0); s >= 0; s = missing.Next(s + 1) {
		if !m.waited(s) || s == m.self.Slot || m.judge.brokenSince != 0 && m.now-m.judge.brokenSince < m.cfg.HeartbeatLimit { // links are judged first
			continue
		}
		found = true
		m.judge.slow = append(m.judge.slow, suspicion{ID: m.at(s).ID, Kind: CauseSlow, Why: fmt.Sprintf(
			"rank %d did not respond to a view change for %v, and no rank on its host could answer for it", s, m.cfg.HeartbeatLimit)})
	}
	return found
}

// worthWaiting says that one who lives may still tell us something: for a moment anybody; and for longer one that still
// hears a member that we do not hear, as the silence of one that is dead is not noticed by all at the same time.
func (m *Machine) worthWaiting(a *attempt) bool {
	if m.now-a.from < m.round() || m.now < a.beat { // then only now and then: a plan takes its time in a large world
		rest := m.all.Minus(a.own)
		for s := rest.Next(0); s >= 0; s = rest.Next(s + 1) {
			if p := m.at(s); !m.detector.isDead(p.ID) && !m.detector.isSilent(p.ID) {
				return true
			}
		}
	}
	for _, s := range a.prep.Suspects {
		if s.Kind == CauseSilent && !m.judge.hasStoodDown() && m.now-a.from < m.cfg.HeartbeatLimit/4 && m.detector.isSilent(s.ID) && m.detector.hearer(s.ID.Slot) != nil {
			return true
		}
	}
	return false
}

// stepBack leaves the change to others: it drops us, and we cannot reach all of them.
func (m *Machine) stepBack(s suspicion, drop []suspicion) {
	m.att = nil
	m.judge.standDown(s.Why)
	m.reporter.publish(m.judge.leader(verdict{evict: drop}), m.acceptor.promised, true)
}

// propose asks for the value to be accepted.
func (m *Machine) propose(v Value) {
	a := m.att
	a.asking, a.value, a.since, a.votes = true, v, m.now, Set{}
	a.witness = false
	a.beat = m.now + 5*m.cfg.BallotTimeout
	for _, p := range m.view.Members {
		if !m.detector.isDead(p.ID) {
			m.send(p.ID, accept{m.header(), a.ballot, v})
		}
	}
}

// beat shows that we live, and repeats what was not answered.
func (m *Machine) beat(a *attempt) {
	if m.now < a.beat {
		return
	}
	a.beats++
	if a.asking && m.wantsWitness(a) && a.beats%10 != 0 {
		a.beat = m.now + m.cfg.BallotTimeout/2
		for _, p := range m.view.Members {
			if p.ID != m.self && !m.detector.isDead(p.ID) {
				m.detector.resend(p.ID, keepAlive{m.header(), a.ballot}) // the witness is slower than members are
			}
		}
		return
	}
	if a.asking {
		a.beat = m.now + 5*m.cfg.BallotTimeout
		for _, p := range m.view.Members {
			if !a.votes.Has(p.Slot) && !m.detector.isDead(p.ID) {
				m.detector.resend(p.ID, accept{m.header(), a.ballot, a.value})
			}
		}
		return
	}
	a.beat = m.now + m.round()/2
	for _, p := range m.view.Members {
		switch {
		case p.ID == m.self || m.detector.isDead(p.ID):
		case a.own.Has(p.Slot) || a.beats%10 != 0:
			m.detector.resend(p.ID, keepAlive{m.header(), a.ballot}) // also to one whose answer does not reach us
		default:
			m.detector.resend(p.ID, a.prep)
		}
	}
}

// votes are those that our ballot has: promises, or acceptances.
func (m *Machine) votes(a *attempt) Set { return a.votes }

// due is the next time at which drive has something to do, in our time; 0: none.
func (m *Machine) due() (at Time) {
	by := func(t Time) {
		if t != 0 && (at == 0 || t < at) {
			at = t
		}
	}
	if m.workAt != 0 {
		by(m.reporter.resendAt)
		if m.att != nil {
			by(m.att.beat)
		} else {
			by(max(m.takeAt, m.judge.standDownUntil))
		}
		by(m.witnessDue())
	}
	if m.judge.brokenSince != 0 && m.now < m.judge.brokenSince+m.cfg.HeartbeatLimit/4 {
		by(m.judge.brokenSince + m.cfg.HeartbeatLimit/4)
	}
	by(m.detector.due())
	by(m.quorumDue())
	by(m.blame.due())
	by(m.growth.due(m))
	return at
}

func (m *Machine) currentVerdict() ([]suspicion, []cutRequest) {
	var promises []receivedPromise
	if m.att != nil {
		promises = m.att.promises
	}
	v := m.judge.decide(promises)
	return v.evict, v.cuts
}

// round is how long the coordinator may need to hear all before others worry: it reads and writes a message for each member.
func (m *Machine) round() Time {
	return m.cfg.BallotTimeout + Time(len(m.view.Members))*m.cfg.BallotTimeout/400
}

// resetTake puts off the time at which we overtake a coordinator that says nothing.
func (m *Machine) resetTake() {
	place := 0
	for _, p := range m.view.Members {
		if p.ID == m.self {
			break
		}
		if !m.detector.isDead(p.ID) && !m.detector.isSilent(p.ID) {
			place++
		}
	}
	m.takeAt = m.now + m.round()<<min(m.tries, 6) + Time(place)*m.cfg.BallotTimeout/4
}

func (m *Machine) observe(from ID, b Ballot) {
	m.maxNum = max(m.maxNum, b.Num)
	if from != m.self {
		m.att = nil
		m.resetTake()
	}
}
