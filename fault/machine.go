package fault

import (
	"fmt"
	"slices"
	"time"
)

// Machine decides with its peers who is a member. It is not safe for concurrent use.
type Machine struct {
	tracer   *tracer
	quorum   *quorumWatch
	proposer *proposer
	acceptor *acceptor
	reporter *reporter
	judge    *judge
	log      *viewLog
	detector *detector
	groups   *groupTable
	*env
	over bool // evicted, left or without a quorum: nothing happens any more

	// Time. t counts only what passed while this process ran: a step that comes much later than the Timer asked for
	// was late because we were stopped, and must not make others look dead.
	last  Time
	timer Time

	// Evidence, of any epoch.

	// The acceptor, of this epoch.

	// The coordinator.

	growth growth
}

// New makes a Machine in the given view, and returns its first effects.
func New(cfg Config, now Time) (*Machine, []Effect) {
	if cfg.HeartbeatLimit == 0 {
		cfg.HeartbeatLimit = time.Second
	}
	if cfg.BallotTimeout == 0 {
		cfg.BallotTimeout = 20 * time.Millisecond
	}
	if cfg.AskTimeout == 0 {
		cfg.AskTimeout = min(max(200*time.Millisecond, cfg.HeartbeatLimit/2), 500*time.Millisecond) // its thread may wait for a core
	}
	if cfg.WitnessLimit == 0 {
		cfg.WitnessLimit = cfg.HeartbeatLimit * 3 / 8
	}
	if cfg.QuorumTimeout == 0 {
		cfg.QuorumTimeout = cfg.HeartbeatLimit * 3 / 8
	}
	view := cfg.View
	view.Members, view.Incs = slices.Clone(view.Members), incsOf(view.Incs, view.Members)
	view.Size = max(view.Size, len(view.Incs))
	e := &env{cfg: cfg, self: cfg.Self, now: 1}
	e.setView(view)
	m := &Machine{
		env: e, last: now,
	}
	m.groups = newGroupTable(e, cfg.Groups)
	m.detector = newDetector(e)
	m.log = newViewLog(e, m.detector)
	m.judge = &judge{env: e, detector: m.detector, groups: m.groups}
	m.reporter = newReporter(e, m.detector, m.judge)
	m.acceptor = &acceptor{env: e, detector: m.detector, groups: m.groups, log: m.log, reporter: m.reporter, causes: map[ID]Cause{}}
	m.proposer = &proposer{env: e, detector: m.detector, groups: m.groups, judge: m.judge, reporter: m.reporter, acceptor: m.acceptor,
		witness: &witnessClient{env: e}, highest: ballotBase(view.Epoch), askedAt: map[int]Time{}}
	m.quorum = &quorumWatch{env: e, detector: m.detector, judge: m.judge, proposer: m.proposer}
	m.tracer = &tracer{env: e, detector: m.detector, groups: m.groups, judge: m.judge}
	if m.member(m.self) == nil || m.self.Inc == 0 {
		m.over = true
		m.emit(Evicted{m.view.Epoch, fmt.Sprintf("rank %d (incarnation %d) is not in the view that it starts in",
			m.self.Slot, m.self.Inc)})
		return m, m.effects
	}
	m.host = m.member(m.self).Host
	if m.view.Epoch > 1 {
		m.detector.broadcast(catchUpRequest{m.header()}) // whoever is ahead tells us
	}
	return m, m.finish()
}

// View returns the view that is installed. The caller does not change it.
func (m *Machine) View() View { return m.view }

// Group returns what is known of a group of this process.
func (m *Machine) Group(id uint64) (Group, bool) {
	if g := m.groups.get(id); g != nil {
		return *g, true
	}
	return Group{}, false
}

// Step takes an event at a time that never goes back, and returns what the host has to do, in order. A Close is the last
// effect but for a Timer; its Closed is the next event.
func (m *Machine) Step(now Time, ev Event) []Effect {
	m.effects = nil
	if m.over {
		return nil
	}
	if now > m.last {
		m.now += min(now-m.last, m.gap())
		m.last = now
	}
	switch e := ev.(type) {
	case Received:
		m.receive(e)
	case Died:
		isNew := m.detector.onDied(e.ID)
		if isNew && m.member(e.ID) != nil {
			m.install(m.acceptor.onDeath())
		}
	case Silent:
		m.detector.onSilent(e.ID)
	case Stalled:
		m.detector.onStalled(e.ID)
	case Faint:
		m.quorum.onFaint(e.Slots)
	case Carrying:
		if m.member(e.ID) != nil {
			m.detector.carried[e.ID.Slot] = m.now
			m.tracer.extendDeadlines(e.ID.Slot)
		}
	case Heard:
		if m.detector.onHeard(e.ID) {
			m.judge.forgiveSlow(e.ID)
		}
	case Closed:
		m.install(m.acceptor.onClosed(e))
	case Created:
		g := m.groups.add(e, m.log.changes)
		if g != nil {
			m.install(m.acceptor.onNewGroup(g))
		}
	case Dropped:
		m.groups.remove(e.Group)
	case Overdue:
		m.quorum.onOverdue()
		m.tracer.onOverdue(e)
	case Waiting:
		m.tracer.onWaiting(e)
	case Abort:
		m.judge.onAbort(e)
	case Depart:
		m.groups.requestDeparture(e.Group, e.Slots)
	case Leave:
		m.judge.leaving = true
	case JoinAsk:
		m.onJoin(e.Member, e.Epoch)
	case Entered:
		m.onEntered(e.Count)
	case Quiet:
		m.onQuiet(e)
	case Witnessed:
		m.install(m.proposer.onWitnessed(e))
	case Tick:
		m.timer = 0
	}
	return m.finish()
}

// gap is the most that one step may add to our time.
func (m *Machine) gap() Time { return m.cfg.HeartbeatLimit / 4 }

// finish delivers what this process sent itself, does what is due, and asks for the next Tick.
func (m *Machine) finish() []Effect {
	for !m.over {
		if len(m.loopback) > 0 {
			x := m.loopback[0]
			m.loopback = m.loopback[1:]
			m.dispatch(m.self, x)
			continue
		}
		if !m.advance() && len(m.loopback) == 0 {
			break
		}
	}
	if m.over {
		return m.effects
	}
	// Close goes last.
	var rest, closes []Effect
	for _, e := range m.effects {
		if c, ok := e.(Close); ok {
			closes = []Effect{c} // a later one names all groups of an earlier one
		} else {
			rest = append(rest, e)
		}
	}
	m.effects = append(rest, closes...)
	at := Time(0)
	if due := earliest(m.detector.due(), m.judge.due(), m.proposer.due(), m.quorum.due(), m.tracer.due(), m.growth.due(m)); due != 0 {
		at = m.last + max(min(due-m.now, m.gap()), 1)
	}
	if at != m.timer {
		m.timer = at
		m.emit(Timer{at})
	}
	return m.effects
}

// receive sorts a message by its epoch.
func (m *Machine) receive(r Received) {
	switch x := r.Msg.(type) {
	case Join:
		m.onJoin(x.Member, x.Epoch)
		return
	case Welcome, Refused, Stale:
		return // not for a member
	case commit:
		m.onCommit(r, x.Value)
		return
	case gaveUp:
		isNew := m.detector.onGaveUp(r.From)
		if isNew && x.Epoch == m.view.Epoch && m.quorum.endsWithProposer() {
			m.endWithoutQuorum(x.Why)
		}
		return
	}
	e := r.Msg.(interface{ epoch() uint64 }).epoch()
	if r.From.Inc == 0 { // a newcomer that our host knows only by its nonce
		for _, p := range m.view.Members {
			if p.Nonce == r.Nonce {
				r.From = p.ID
			}
		}
	}
	switch {
	case e < m.view.Epoch:
		_, asks := r.Msg.(catchUpRequest)
		m.log.catchUp(r.From, e, asks)
	case e > m.view.Epoch:
		m.await(r, e)
	case m.member(r.From) != nil && r.From != m.self:
		m.dispatch(r.From, r.Msg)
	}
}

// await keeps a message of a newer epoch, and asks for the view.
func (m *Machine) await(r Received, e uint64) {
	if b, ok := r.Msg.(evictionNotice); ok {
		if b.At >= m.view.Epoch { // or it answers what we sent long ago
			m.evicted(b.Epoch, b.Why)
		}
		return
	}
	m.log.keepEarly(r, e)
}

// dispatch handles a message of this epoch.
func (m *Machine) dispatch(from ID, x Msg) {
	if e, ok := x.(interface{ epoch() uint64 }); ok && e.epoch() != m.view.Epoch {
		return // to ourselves, before a change
	}
	switch x := x.(type) {
	case catchUpRequest, evictionNotice:
	case prepare:
		m.onPrepare(from, x)
	case promise:
		m.proposer.onPromise(from, x)
	case nack:
		m.proposer.onNack(x)
	case accept:
		m.onAccept(from, x)
	case accepted:
		m.proposer.onAccepted(from, x)
	case keepAlive:
		m.proposer.onKeepAlive(x)
	case reportBatch:
		m.detector.onReports(x.Reports)
	case livenessQuery:
		m.detector.onQuery(from, x)
	case livenessReply:
		m.detector.onReply(from, x)
	case waitQuery:
		m.tracer.onQuery(from, x)
	case waitReply:
		m.tracer.onReply(from, x)
	case forwardedJoin:
		m.onJoin(x.Member, x.Epoch)
	case holdRequest:
		m.onGrowAsk(from, x)
	case boundaryCount:
		m.onGrowCount(from, x)
	case holdAt:
		m.onGrowAt(from, x)
	case holdReady:
		m.onGrowReady(from, x)
	case holdRefused:
		m.onGrowNo(from, x)
	case holdRelease:
		m.onGrowOff(from, x)
	}
}

func (m *Machine) evicted(epoch uint64, why string) {
	m.over = true
	if m.judge.leaving {
		m.emit(Left{Last: len(m.view.Members) == 0})
		return
	}
	m.emit(Evicted{epoch, why})
}

func (m *Machine) onPrepare(from ID, x prepare) {
	switch {
	case int(x.Ballot.Slot) != from.Slot || m.acceptor.rejects(from, x.Ballot):
	case x.Ballot == m.acceptor.promised:
		m.proposer.postponeTakeover()
		m.install(m.acceptor.repeatPromise())
	case m.refuses(from, &x):
	default:
		m.proposer.observe(from, x.Ballot)
		m.install(m.acceptor.promise(x))
	}
}

func (m *Machine) onAccept(from ID, x accept) {
	if int(x.Ballot.Slot) != from.Slot || x.Value.Epoch != m.view.Epoch+1 || m.acceptor.rejects(from, x.Ballot) {
		return
	}
	m.proposer.observe(from, x.Ballot)
	m.acceptor.accept(x)
}

// advance acts on the current state and time. It returns true if it should be called again.
func (m *Machine) advance() bool {
	m.detector.investigate()
	m.tracer.finishTraces()
	m.judge.expireStandDown()
	why := m.quorum.check()
	if why != "" {
		if !m.judge.leaving {
			m.detector.broadcast(gaveUp{m.header(), why})
		}
		m.endWithoutQuorum(why)
		return false
	}
	v := m.proposer.verdict()
	pending := !v.isEmpty() || m.acceptor.hasPromised()
	m.proposer.setPending(pending)
	if !pending {
		m.quorum.starvedSince = 0
	}
	leader := m.judge.leader(v)
	m.reporter.publish(leader, m.acceptor.promised, pending)
	switch {
	case m.proposer.attempt != nil:
		advanced, chosen := m.proposer.advance(v)
		m.install(chosen)
		if advanced {
			return true
		}
	case pending && m.proposer.mayStart(leader, v):
		m.proposer.start(v)
		return true
	}
	m.driveGrowth(leader, pending)
	return false
}

// AwaitedVoters returns the members whose votes this one lacks while it waits for a quorum. It is empty at any other time.
func (m *Machine) AwaitedVoters() Set {
	if m.over {
		return Set{}
	}
	return m.detector.awaited
}

func (m *Machine) endWithoutQuorum(why string) {
	m.over = true
	if m.judge.leaving {
		m.emit(Left{})
		return
	}
	m.emit(NoQuorum{clip(why)})
}

// onOwnEviction ends the machine in a view without this process. If it cannot reach any member of that view, its half has learned of
// the view from the witness. It then ends with NoQuorum, because a replacement could not join either.
func (m *Machine) onOwnEviction(v *Value) {
	members := m.view.Members
	reachable := slices.ContainsFunc(members, func(p Member) bool { return m.detector.responsive(p.ID) })
	if m.cfg.Witness && len(members) > 0 && !reachable {
		m.endWithoutQuorum(fmt.Sprintf("the witness gave its vote for epoch %d to ranks %v, which cannot be reached: join them again once they can (%s)",
			v.Epoch, m.all.Slots(), v.Why))
		return
	}
	m.evicted(v.Epoch, v.Why)
}

// Asking reports whether the machine is asking members what they wait for, after an Overdue.
func (m *Machine) Asking() bool { return len(m.tracer.traces) > 0 }

// AwaitsAnswers reports whether a member could be evicted for not answering. The driver needs to report Carrying only then.
func (m *Machine) AwaitsAnswers() bool { return m.Asking() || m.proposer.awaitsPromises() }
