package fault

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// Machine is one member's state machine for the membership protocol. It is not safe for concurrent use: its driver calls it from one
// goroutine at a time, and that caller owns all of its state.
//
// Machine itself only routes events to its parts and installs views. Each part may use the parts that are listed before it, and never
// one that is listed after it.
type Machine struct {
	*env
	groups   *groupTable
	detector *detector
	log      *viewLog
	judge    *judge
	reporter *reporter
	acceptor *acceptor
	proposer *proposer
	quorum   *quorumWatch
	tracer   *tracer
	arbiter  *arbiter
	watch    *probationWatch
	gate     *boundaryGate
	admitter *admitter

	lastStep Time // the time of the last step, on the driver's clock
	timer    Time // the time of the last Tick that was requested, on the driver's clock; 0: none
	over     bool // the machine has ended with Evicted, Left or NoQuorum, and ignores all further events
}

// New returns a Machine that starts in cfg.View, and the effects of its start.
func New(cfg Config, now Time) (*Machine, []Effect) {
	cfg.HeartbeatLimit = cmp.Or(cfg.HeartbeatLimit, time.Second)
	cfg.BallotTimeout = cmp.Or(cfg.BallotTimeout, 20*time.Millisecond)
	cfg.AskTimeout = cmp.Or(cfg.AskTimeout, min(max(200*time.Millisecond, cfg.HeartbeatLimit/2), 500*time.Millisecond))
	cfg.WitnessLimit = cmp.Or(cfg.WitnessLimit, cfg.HeartbeatLimit*3/8)
	cfg.QuorumTimeout = cmp.Or(cfg.QuorumTimeout, cfg.HeartbeatLimit*3/8)
	view := cfg.View
	view.Members, view.Incs = slices.Clone(view.Members), incsOf(view.Incs, view.Members)
	view.Size = max(view.Size, len(view.Incs))
	e := &env{cfg: cfg, self: cfg.Self, now: 1}
	e.setView(view)

	m := &Machine{env: e, lastStep: now}
	m.groups = newGroupTable(e, cfg.Groups)
	m.detector = newDetector(e)
	m.log = newViewLog(e, m.detector)
	m.judge = &judge{env: e, detector: m.detector, groups: m.groups}
	m.reporter = newReporter(e, m.detector, m.judge)
	m.acceptor = &acceptor{env: e, detector: m.detector, groups: m.groups, log: m.log, reporter: m.reporter, causes: map[ID]Cause{}}
	m.proposer = &proposer{env: e, detector: m.detector, groups: m.groups, judge: m.judge, reporter: m.reporter, acceptor: m.acceptor,
		witness: &witnessClient{env: e}, highest: Ballot{Num: ballotBase(view.Epoch)}, askedAt: map[int]Time{}}
	m.quorum = &quorumWatch{env: e, detector: m.detector, judge: m.judge, proposer: m.proposer}
	m.tracer = &tracer{env: e, detector: m.detector, groups: m.groups, judge: m.judge}
	m.arbiter = &arbiter{env: e, groups: m.groups, judge: m.judge, tracer: m.tracer}
	m.watch = &probationWatch{env: e, judge: m.judge, tracer: m.tracer}
	m.gate = &boundaryGate{env: e, log: m.log, acceptor: m.acceptor}
	m.admitter = &admitter{env: e, log: m.log, judge: m.judge, acceptor: m.acceptor, proposer: m.proposer}

	self := m.member(m.self)
	if self == nil || m.self.Inc == 0 {
		m.evicted(view.Epoch, fmt.Sprintf("rank %d (incarnation %d) is not in the view that it starts in", m.self.Slot, m.self.Inc))
		return m, m.effects
	}
	m.host = self.Host
	if view.Epoch > 1 {
		m.detector.broadcast(catchUpRequest{m.header()}) // the view may have changed since our admission
		m.watch.nextAt = m.now
	} else {
		m.arbiter.founders = m.all
	}
	return m, m.finishStep()
}

// View returns the current view. The caller must not modify it.
func (m *Machine) View() View { return m.view }

// Group returns the state of a group, and whether this process belongs to it.
func (m *Machine) Group(id uint64) (Group, bool) {
	if g := m.groups.get(id); g != nil {
		return *g, true
	}
	return Group{}, false
}

// Asking reports whether the machine is asking members what they wait for or have called.
func (m *Machine) Asking() bool { return len(m.tracer.traces) > 0 }

// AwaitsAnswers reports whether a member could be evicted for not answering. The driver needs to report Carrying only then.
func (m *Machine) AwaitsAnswers() bool { return m.Asking() || m.proposer.awaitsPromises() }

// AwaitedVoters returns the members whose votes this one lacks while it waits for a quorum. It is empty at any other time.
func (m *Machine) AwaitedVoters() Set {
	if m.over {
		return Set{}
	}
	return m.detector.awaited
}

// Step handles an event, and returns the effects that the driver must carry out in order. now must never decrease. If there is a
// Close effect, only a Timer can follow it, and the next event must be its Closed.
func (m *Machine) Step(now Time, ev Event) []Effect {
	m.effects = nil
	if m.over {
		return nil
	}
	if now > m.lastStep {
		m.now += min(now-m.lastStep, m.longestStep())
		m.lastStep = now
	}
	m.handle(ev)
	return m.finishStep()
}

// longestStep returns the most time that one step may add to env.now. While the machine has a deadline, it asks for a Tick at least this
// often. A longer gap therefore means that this process was not running, and that time is not counted.
func (m *Machine) longestStep() Time { return m.cfg.HeartbeatLimit / 4 }

func (m *Machine) handle(ev Event) {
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
		m.quorum.onSilent()
	case Stalled:
		m.detector.onStalled(e.ID)
	case Faint:
		m.quorum.onFaint(e.Slots)
	case Heard:
		wasSilent := m.detector.onHeard(e.ID)
		if wasSilent {
			m.judge.forgiveSlow(e.ID)
			m.reporter.owesWithdrawal = true
		}
	case Carrying:
		if m.member(e.ID) != nil {
			m.detector.carried[e.ID.Slot] = m.now
			m.tracer.extendDeadlines(e.ID.Slot)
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
	case Depart:
		m.groups.requestDeparture(e.Group, e.Slots)
	case Overdue:
		m.quorum.onOverdue()
		m.tracer.onOverdue(e)
	case Waiting:
		m.tracer.onWaiting(e)
	case Mismatched:
		m.arbiter.onMismatched(e)
	case Abort:
		m.judge.onAbort(e)
	case Leave:
		m.judge.leaving = true
	case JoinAsk:
		m.admitter.onJoin(e.Member, e.Epoch)
	case Entered:
		m.gate.onEntered(e.Count)
	case Busy:
		m.gate.onBusy(e.Count)
	case Quiet:
		m.gate.onQuiet(e)
	case Witnessed:
		m.install(m.proposer.onWitnessed(e))
	case Tick:
		m.timer = 0
	}
}

// finishStep delivers the messages that this process has sent to itself, runs all that is due, and requests the next Tick.
func (m *Machine) finishStep() []Effect {
	for more := true; more && !m.over; {
		if len(m.loopback) > 0 {
			x := m.loopback[0]
			m.loopback = m.loopback[1:]
			m.dispatch(m.self, x)
			continue
		}
		more = m.advance() || len(m.loopback) > 0
	}
	if m.over {
		return m.effects
	}
	// Keep only the last Close effect, since it names all groups of the earlier ones. Move it to the end, because its answer must be the
	// next event.
	var others, lastClose []Effect
	for _, e := range m.effects {
		if _, ok := e.(Close); ok {
			lastClose = []Effect{e}
		} else {
			others = append(others, e)
		}
	}
	m.effects = append(others, lastClose...)
	at := Time(0)
	due := earliest(m.detector.due(), m.judge.due(), m.proposer.due(), m.quorum.due(), m.tracer.due(), m.gate.due(), m.admitter.due(),
		m.arbiter.due(), m.watch.due(), m.reporter.due())
	if due != 0 {
		at = m.lastStep + max(min(due-m.now, m.longestStep()), 1)
	}
	if at != m.timer {
		m.timer = at
		m.emit(Timer{at})
	}
	return m.effects
}

// advance acts on the current state and time. It returns true if it should be called again.
func (m *Machine) advance() bool {
	m.detector.investigate()
	m.arbiter.advance()
	m.watch.advance()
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
	m.reporter.publish(leader, m.acceptor.promised, m.proposer.pendingSince)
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
	m.gate.expire()
	m.admitter.advance(leader, pending)
	return false
}

// receive handles a message from another process. Most messages are valid only in their sender's epoch: if that is not ours, the side
// that is behind catches up.
func (m *Machine) receive(r Received) {
	switch x := r.Msg.(type) {
	case Join:
		m.detector.onJoinRequest(&x.Member)
		m.admitter.onJoin(x.Member, x.Epoch)
		return
	case Welcome, Refused, Stale: // these are for joiners
		return
	case commit:
		if x.Value.Epoch == m.view.Epoch+1 {
			m.install(&x.Value)
		} else if x.Value.Epoch > m.view.Epoch {
			m.log.onGap(r.From, x.Value.Epoch)
		}
		return
	case evictionNotice:
		if x.Epoch > m.view.Epoch {
			if x.At >= m.view.Epoch { // a notice for an older epoch answers a message that we sent before we caught up, and is obsolete
				m.evicted(x.Epoch, x.Why)
			}
			return
		}
	case gaveUp:
		isNew := m.detector.onGaveUp(r.From)
		if isNew && x.Epoch == m.view.Epoch && m.quorum.endsWithProposer() {
			m.endWithoutQuorum(x.Why)
		}
		return
	}
	if r.From.Inc == 0 { // the driver may know a new member only by its nonce
		for _, p := range m.view.Members {
			if p.Nonce == r.Nonce {
				r.From = p.ID
			}
		}
	}
	if x, ok := r.Msg.(withdrawal); ok {
		m.detector.reports.withdraw(r.From, x)
		return
	}
	_, asked := r.Msg.(catchUpRequest)
	if asked {
		m.log.onStarted(r.From)
	}
	switch epoch := r.Msg.(inEpoch).epoch(); {
	case epoch < m.view.Epoch:
		m.log.catchUp(r.From, epoch, asked)
	case epoch > m.view.Epoch:
		m.log.keepEarly(r, epoch)
	case m.member(r.From) != nil && r.From != m.self:
		m.dispatch(r.From, r.Msg)
	}
}

// inEpoch is a message that carries its sender's epoch.
type inEpoch interface{ epoch() uint64 }

// dispatch routes a member's message to the part that handles it.
func (m *Machine) dispatch(from ID, msg Msg) {
	if x, ok := msg.(inEpoch); ok && x.epoch() != m.view.Epoch {
		return // this process sent the message to itself before a view change, so it is obsolete
	}
	switch x := msg.(type) {
	case prepare:
		m.onPrepare(from, x)
	case promise:
		m.proposer.onPromise(from, x)
	case accept:
		m.onAccept(from, x)
	case accepted:
		m.proposer.onAccepted(from, x)
	case nack:
		m.proposer.onNack(x)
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
		m.admitter.onJoin(x.Member, x.Epoch)
	case holdRequest:
		m.gate.onHoldRequest(from, x)
	case boundaryCount:
		m.admitter.onCount(from, x)
	case holdAt:
		m.gate.onHoldAt(from, x)
	case holdReady:
		m.admitter.onReady(from, x)
	case holdRefused:
		m.admitter.onRefused(from, x)
	case holdRelease:
		m.gate.onRelease(from, x)
	}
}

func (m *Machine) onPrepare(from ID, x prepare) {
	switch {
	case int(x.Ballot.Slot) != from.Slot || m.acceptor.rejects(from, x.Ballot):
	case x.Ballot == m.acceptor.promised:
		m.proposer.postponeTakeover()
		m.install(m.acceptor.repeatPromise())
	case m.gate.refuses(from, &x):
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

// install moves to the next view, whose value has been chosen. It does nothing if v is nil.
func (m *Machine) install(v *Value) {
	if v == nil {
		return
	}
	old := m.view
	change, lost, joined := newViewChange(old, *v)
	change.attach = m.gate.attachedState(v)
	m.setView(View{Epoch: v.Epoch, Size: v.Size, Capacity: old.Capacity, Members: change.members, Incs: incsOf(old.Incs, change.members)})
	m.log.append(change)
	if m.member(m.self) == nil {
		m.onOwnEviction(v)
		return
	}
	m.groups.install(&change)
	m.emit(Install{View: m.view, Cuts: v.Cuts, Lost: lost, Causes: m.acceptor.causesOf(lost), Joined: joined, At: v.At, Why: v.Why})
	m.acceptor.reopenUncut(v)

	m.detector.newEpoch(ranksOf(v.New))
	m.judge.newEpoch()
	m.reporter.newEpoch()
	m.acceptor.newEpoch()
	m.proposer.newEpoch()
	m.quorum.newEpoch()
	m.tracer.newEpoch()
	m.arbiter.newEpoch(ranksOf(v.New))
	m.watch.newEpoch()
	m.gate.newEpoch(v)
	m.admitter.newEpoch(v)

	m.log.welcomeJoiners(joined)
	for _, r := range m.log.takeEarly() {
		if !m.over {
			m.receive(r)
		}
	}
}

// onOwnEviction ends the machine, because the chosen view does not include this process. Normally it ends with Evicted. But if it cannot
// reach any member of that view, it has learned of the view from the witness, on the losing side of a partition. It then ends with
// NoQuorum, because a replacement on this side could not join either.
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

func (m *Machine) evicted(epoch uint64, why string) {
	m.over = true
	if m.judge.leaving {
		m.emit(Left{Last: len(m.view.Members) == 0})
		return
	}
	m.emit(Evicted{epoch, why})
}

func (m *Machine) endWithoutQuorum(why string) {
	m.over = true
	if m.judge.leaving {
		m.emit(Left{})
		return
	}
	m.emit(NoQuorum{clip(why)})
}
