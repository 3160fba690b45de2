package mutate

// Mended undoes, one by one, what was mended because simulation or a run had found it: Test notices that the fault is back
// (TestMended). What simulation itself is to find stands in Machine.
var Mended = []Mutation{
	{
		Name: "a vouched rank is out of reach", Property: "P7", File: "fault/detector.go",
		Test: "fault TestAVouchedRankIsNotOutOfReach",
		Old:  "(!slices.Contains(d.vouched, id) || d.neighbour(p) == nil)",
		New:  `(!slices.Contains(d.vouched, id) || d.neighbour(p) == nil || broken.Is("a vouched rank is out of reach"))`,
	},
	{
		Name: "late after one answer", Property: "P6", File: "fault/tracer.go",
		Test: "fault TestLateOnlyAfterTwoIdleReplies",
		Old:  "return !a.timedOut && !t.staysIdle(&a)",
		New:  `return !broken.Is("late after one answer") && !a.timedOut && !t.staysIdle(&a)`,
	},
	{
		Name: "who is held is late", Property: "P6", File: "fault/tracer.go",
		Test: "fault TestARankHeldInABoundaryIsNotLate",
		Old:  "Missing: a.Missing, Held: a.Held,",
		New:  `Missing: a.Missing, Held: a.Held && !broken.Is("who is held is late"),`,
	},
	{
		Name: "a cut never falls", Property: "P5", File: "fault/groups.go",
		Test: "fault TestALaterCutMayBeLower",
		Old:  "\t\t\t\tp.Done[k].Seq = max(p.Done[k].Seq, g.floor)\n",
		New: `				p.Done[k].Seq = max(p.Done[k].Seq, g.floor)
				if broken.Is("a cut never falls") {
					p.Done[k].Seq = max(p.Done[k].Seq, g.Cut)
				}
`,
	},
	{
		Name: "a newcomer is not asked for a view", Property: "P6", File: "fault/viewlog.go",
		Test: "fault TestCatchUpFromAJoiner",
		Old:  "\t\tl.emit(Send{Nonce: r.Nonce, Msg: request})\n",
		New: `		if !broken.Is("a newcomer is not asked for a view") {
			l.emit(Send{Nonce: r.Nonce, Msg: request})
		}
`,
	},
	{
		Name: "a newcomer cannot tell its view", Property: "P6", File: "fault/viewlog.go",
		Test: "fault TestCatchUpFromAJoiner",
		Old:  "c.Change.Epoch == e.view.Epoch &&",
		New:  `!broken.Is("a newcomer cannot tell its view") && c.Change.Epoch == e.view.Epoch &&`,
	},
	{
		Name: "who waits for a slot has not arrived", Property: "P6", File: "collectives/step.go",
		Test: "collectives TestRankWaitingForStagingBufferHasArrived",
		Old:  "		c.entered.Store(stampOf(v.Epoch, o.Seq))\n",
		New: `			if !broken.Is("who waits for a slot has not arrived") {
				c.entered.Store(stampOf(v.Epoch, o.Seq))
			}
`,
	},
	{
		Name: "nobody sleeps any more before the wake", Property: "P5", File: "collectives/wait.go",
		Test: "collectives TestWakes",
		Old:  "func (wk *waker) wake(seen uint32) {\n",
		New: `func (wk *waker) wake(seen uint32) {
	if broken.Is("nobody sleeps any more before the wake") {
		wk.waiters.CompareAndSwap(seen, seen&^1)
	}
`,
	},
	{
		Name: "a newcomer asks the silent", Property: "P5", File: "pg/rejoin.go",
		Test: "pg TestJoinerWithSilentMember",
		Old:  "(p.Dead() || p.Silent())",
		New:  `(p.Dead() || !broken.Is("a newcomer asks the silent") && p.Silent())`,
	},
	{
		Name: "losses out of order", Property: "P1", File: "pg/epochs.go",
		Test: "pg TestOperationFailsWithTheLossThatCutIt",
		Old:  "	g.failAfter(t.cut, t.loss)\n",
		New: `	if broken.Is("losses out of order") {
		g.failAfter(t.cut, g.losses.oldestPending())
	} else {
		g.failAfter(t.cut, t.loss)
	}
`,
	},
	{
		Name: "who is refused early hears nothing", Property: "P5", File: "fault/agent/agent.go",
		Test: "fault/agent TestRefused",
		Old:  "	if a.machine == nil && a.onJoin != nil { // this process",
		New:  `	if !broken.Is("who is refused early hears nothing") && a.machine == nil && a.onJoin != nil { // this process`,
	},
	{
		Name: "a length is believed", Property: "P5", File: "internal/base/wire/header.go",
		Test: "internal/base/wire TestLengthIsChecked",
		Old:  "x>>lengthBits != checkOf(h.Length) {",
		New:  `x>>lengthBits != checkOf(h.Length) && !broken.Is("a length is believed") {`,
	},
	{
		Name: "who has not noticed a silence is believed", Property: "P6", File: "fault/probe.go",
		Test: "fault TestAStoppedRankDoesNotVouchForASilentOne",
		Old:  "if steady && ",
		New:  `if (steady || broken.Is("who has not noticed a silence is believed")) && `,
	},
	{
		Name: "a word is owed to a ballot that yielded", Property: "P6", File: "fault/proposer.go",
		Test: "fault TestAnOvertakenBallotExpectsNoPromise",
		Old:  "\tif p.attempt == nil {\n\t\tclear(",
		New: `	if p.attempt == nil && !broken.Is("a word is owed to a ballot that yielded") {
		clear(`,
	},
	{
		Name: "a large contribution has not arrived", Property: "P6", File: "collectives/publish.go",
		Test: "collectives TestRankThatSentLargeContributionHasArrived",
		Old:  "				s.pub.Store(stamp | 1<<1 | sealedBit)\n",
		New: `				if !broken.Is("a large contribution has not arrived") {
					s.pub.Store(stamp | 1<<1 | sealedBit)
				}
`,
	},
	{
		Name: "who is stopped has closed its groups", Property: "P5", File: "pg/rejoin.go",
		Test: "pg TestJoinerWithSilentMember",
		Old:  "p != nil && !p.Dead() && !answered",
		New:  `p != nil && !p.Dead() && !(broken.Is("who is stopped has closed its groups") && p.Silent()) && !answered`,
	},
	{
		Name: "who has forgotten a newcomer is asked for options", Property: "P5", File: "pg/rejoin.go",
		Test: "pg TestJoinerEvictedWhileFetchingOptions",
		Old:  "	case fault.Refused:\n		return false, fmt",
		New: `	case fault.Refused:
		if broken.Is("who has forgotten a newcomer is asked for options") {
			return false, nil
		}
		return false, fmt`,
	},
	{
		Name: "a group of which nobody tells is closed", Property: "P5", File: "pg/rejoin.go",
		Test: "pg TestJoinerFailsGroupWithUnknownOptions",
		Old:  "			opts[g.ID] = groupState{unknown: true}\n",
		New: `			if !broken.Is("a group of which nobody tells is closed") {
				opts[g.ID] = groupState{unknown: true}
			}
`,
	},
	{
		Name: "a link that is down is late", Property: "P6", File: "fault/tracer.go",
		Test: "fault TestALinkThatIsDownIsNotLate",
		Old:  "\tif p.Host == t.host && (carried == 0",
		New:  `	if broken.Is("a link that is down is late") || p.Host == t.host && (carried == 0`,
	},
	{
		Name: "who answers through others is not there", Property: "P6", File: "fault/probe.go",
		Test: "fault TestProbeThroughAnother",
		Old:  "\tx.last = p.now\n",
		New: `	if !broken.Is("who answers through others is not there") {
		x.last = p.now
	}
`,
	},
	{
		Name: "who is refused while it leaves is evicted", Property: "P5", File: "fault/agent/agent.go",
		Test: "fault/agent TestRefused",
		Old:  "		a.step(fault.Disowned(",
		New: `		if broken.Is("who is refused while it leaves is evicted") {
			a.effect(fault.Evicted{Epoch: v.Epoch})
			return
		}
		a.step(fault.Disowned(`,
	},
	{
		Name: "who has dispatched has combined", Property: "P6", File: "fault/judge.go",
		Test: "fault TestARankThatHasArrivedIsNotLate",
		Old:  "(waitfor.Reached{Op: g.Issued, Owes: g.Owes}).At(s.Seq)",
		New: `((waitfor.Reached{Op: g.Issued, Owes: g.Owes}).At(s.Seq) ||
				broken.Is("who has dispatched has combined") && (waitfor.Reached{Op: g.Issued}).At(s.Seq))`,
	},
	{
		Name: "a growth waits for who is stopped", Property: "P5", File: "fault/admitter.go",
		Test: "fault TestAdmissionDoesNotWaitForAStoppedRank",
		Old:  "case a.lasted(r.blockedSince, limit):",
		New:  `case a.lasted(r.blockedSince, limit) && (r.boundary != 0 || !broken.Is("a growth waits for who is stopped")):`,
	},
	{
		Name: "a newcomer waits for the dead", Property: "P5", File: "pg/rejoin.go",
		Test: "pg TestJoinerDoesNotWaitForDeadMember",
		Old:  "		if !errors.Is(err, context.DeadlineExceeded) {",
		New:  `		if !errors.Is(err, context.DeadlineExceeded) && !broken.Is("a newcomer waits for the dead") {`,
	},
	{
		Name: "a newcomer asks nobody but who let it in", Property: "P6", File: "pg/rejoin.go",
		Test: "pg TestJoinerAsksMemberThatAdmittedIt",
		Old:  "silent > 0 && n != (mesh.Nonce{})",
		New:  `silent > 0 && !broken.Is("a newcomer asks nobody but who let it in") && n != (mesh.Nonce{})`,
	},
	{
		Name: "a newcomer tells nobody", Property: "P6", File: "fault/viewlog.go",
		Test: "fault TestAJoinerWelcomesAnotherOfItsAdmission",
		Old:  "\t\tif c.gained.Has(p.Slot) &&",
		New:  `		if !(broken.Is("a newcomer tells nobody") && c.gained.Has(l.self.Slot)) && c.gained.Has(p.Slot) &&`,
	},
	{
		Name: "who begins has forgotten that it was refused", Property: "P4", File: "fault/agent/agent.go",
		Test: "fault/agent TestRefused",
		Old:  "		for _, again := range a.refused {",
		New: `		if broken.Is("who begins has forgotten that it was refused") {
			a.refused = nil
		}
		for _, again := range a.refused {`,
	},
	{
		Name: "a vote of a later epoch is overwritten", Property: "P7", File: "fault/witness.go",
		Test: "fault TestVoteOfALaterEpochIsSeenAgain",
		Old:  "\tif w.record.Epoch >= w.view.Epoch {",
		New:  `	if w.record.Epoch >= w.view.Epoch && !broken.Is("a vote of a later epoch is overwritten") {`,
	},
	{
		Name: "who was dropped is let in under the same nonce", Property: "P8", File: "fault/hold.go",
		Test: "fault TestAnEvictedNonceIsNotAdmitted",
		Old:  "\t\tif g.log.evictionOf(p.Nonce) != nil {",
		New:  `		if !broken.Is("who was dropped is let in under the same nonce") && g.log.evictionOf(p.Nonce) != nil {`,
	},
	{
		Name: "who has ended is waited for because of its links", Property: "P5", File: "fault/proposer.go",
		Test: "fault TestABrokenLinkIsNoReasonToWait",
		Old:  "p.judge.linkBrokeWithin(p.cfg.HeartbeatLimit) {",
		New:  `p.judge.linkBrokeWithin(p.cfg.HeartbeatLimit) || broken.Is("who has ended is waited for because of its links") && p.judge.brokenSince != 0 {`,
	},
	{
		Name: "who stands tells only the first coordinator", Property: "P5", File: "pg/gate.go",
		Test: "pg TestGateReportsReadyToNextLeader",
		Old:  "a.holds++",
		New:  `if !broken.Is("who stands tells only the first coordinator") || a.holds == 0 { a.holds++ }`,
	},
	{
		Name: "a newcomer does not know of a loss where it sends", Property: "P5", File: "pg/join.go",
		Test: "pg TestJoinerMessagesFailWithPendingLoss",
		Old:  "} else if len(x.losses) > 0 {",
		New:  `} else if len(x.losses) > 0 && !broken.Is("a newcomer does not know of a loss where it sends") {`,
	},
	{
		Name: "Boundaries are counted before the hold", Property: "P5", File: "fault/hold.go",
		Test: "fault TestBoundariesAreCountedAfterTheHold",
		Old:  "\tif g.hold.counted {",
		New:  `	if g.hold.counted || broken.Is("Boundaries are counted before the hold") {`,
	},
	{
		Name: "a closed link is no loss", Property: "P6", File: "pg/internal/p2p/window.go",
		Test: "pg/internal/p2p TestSendToAnEvictedRankReportsALoss",
		Old:  "&& !errors.Is(err, device.ErrClosed) {",
		New:  `&& (broken.Is("a closed link is no loss") || !errors.Is(err, device.ErrClosed)) {`,
	},
	{
		Name: "a newcomer waits for who is accused", Property: "P6", File: "pg/rejoin.go",
		Test: "pg TestJoinerDoesNotWaitForSuspect",
		Old:  "(n == 0 || !answers.isSuspected(x.ID))",
		New:  `(n == 0 || broken.Is("a newcomer waits for who is accused") || !answers.isSuspected(x.ID))`,
	},
	{
		Name: "what was said of another stays", Property: "P6", File: "fault/reports.go",
		Test: "fault TestReportsOnAPredecessorAreForgotten",
		Old:  "\t\tr.Silent = r.Silent.And(remaining)\n",
		New: `		if !broken.Is("what was said of another stays") {
			r.Silent = r.Silent.And(remaining)
		}
`,
	},
	{
		Name: "a newcomer stands until it has issued", Property: "P3", File: "pg/gate.go",
		Test: "pg TestJoinerLeavesBoundaryWithFirstCall",
		Old:  "func (b *boundaryCounter) moveOn() {\n	if b.justJoined.Load() {",
		New:  "func (b *boundaryCounter) moveOn() {\n	if b.justJoined.Load() && !broken.Is(\"a newcomer stands until it has issued\") {",
	},
}
