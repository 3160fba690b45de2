package mutate

// Mended lists mutations that each bring back a bug which has been fixed. TestMended checks that the regression test named in Test
// then fails. The mutations that the simulator must detect are in Machine.
var Mended = []Mutation{
	{
		Name: "a rank that a peer vouches for counts as unreachable", Property: "P7", File: "fault/detector.go",
		Test: "fault TestAVouchedRankIsNotOutOfReach",
		Old:  "(!slices.Contains(d.vouched, id) || d.neighbour(p) == nil)",
		New:  `(!slices.Contains(d.vouched, id) || d.neighbour(p) == nil || broken.Is("a rank that a peer vouches for counts as unreachable"))`,
	},
	{
		Name: "one idle reply makes a rank late", Property: "P6", File: "fault/tracer.go",
		Test: "fault TestLateOnlyAfterTwoIdleReplies",
		Old:  "return !a.timedOut && !t.staysIdle(&a)",
		New:  `return !broken.Is("one idle reply makes a rank late") && !a.timedOut && !t.staysIdle(&a)`,
	},
	{
		Name: "a rank that waits in a Boundary counts as late", Property: "P6", File: "fault/tracer.go",
		Test: "fault TestARankHeldInABoundaryIsNotLate",
		Old:  "Missing: a.Missing, Held: a.Held,",
		New:  `Missing: a.Missing, Held: a.Held && !broken.Is("a rank that waits in a Boundary counts as late"),`,
	},
	{
		Name: "a later cut cannot be lower than an earlier one", Property: "P5", File: "fault/groups.go",
		Test: "fault TestALaterCutMayBeLower",
		Old:  "\t\t\t\tp.Done[k].Seq = max(p.Done[k].Seq, g.floor)\n",
		New: `				p.Done[k].Seq = max(p.Done[k].Seq, g.floor)
				if broken.Is("a later cut cannot be lower than an earlier one") {
					p.Done[k].Seq = max(p.Done[k].Seq, g.Cut)
				}
`,
	},
	{
		Name: "a member does not ask a joiner for a missed view", Property: "P6", File: "fault/viewlog.go",
		Test: "fault TestCatchUpFromAJoiner",
		Old:  "\t\tl.emit(Send{Nonce: r.Nonce, Msg: request})\n",
		New: `		if !broken.Is("a member does not ask a joiner for a missed view") {
			l.emit(Send{Nonce: r.Nonce, Msg: request})
		}
`,
	},
	{
		Name: "a joiner cannot pass on the view that admitted it", Property: "P6", File: "fault/viewlog.go",
		Test: "fault TestCatchUpFromAJoiner",
		Old:  "c.Change.Epoch == e.view.Epoch &&",
		New:  `!broken.Is("a joiner cannot pass on the view that admitted it") && c.Change.Epoch == e.view.Epoch &&`,
	},
	{
		Name: "a rank that waits for a staging buffer counts as absent", Property: "P6", File: "collectives/step.go",
		Test: "collectives TestRankWaitingForStagingBufferHasArrived",
		Old:  "		c.entered.Store(stampOf(v.Epoch, o.Seq))\n",
		New: `			if !broken.Is("a rank that waits for a staging buffer counts as absent") {
				c.entered.Store(stampOf(v.Epoch, o.Seq))
			}
`,
	},
	{
		Name: "the flag of the waiters is cleared before they are woken", Property: "P5", File: "collectives/wait.go",
		Test: "collectives TestWakes",
		Old:  "func (wk *waker) wake(seen uint32) {\n",
		New: `func (wk *waker) wake(seen uint32) {
	if broken.Is("the flag of the waiters is cleared before they are woken") {
		wk.waiters.CompareAndSwap(seen, seen&^1)
	}
`,
	},
	{
		Name: "a joiner keeps asking a silent member", Property: "P5", File: "pg/joiner.go",
		Test: "pg TestJoinerWithSilentMember",
		Old:  "(p.Dead() || p.Silent())",
		New:  `(p.Dead() || !broken.Is("a joiner keeps asking a silent member") && p.Silent())`,
	},
	{
		Name: "an operation fails with an earlier loss than the one that cut it", Property: "P1", File: "pg/epochs.go",
		Test: "pg TestOperationFailsWithTheLossThatCutIt",
		Old:  "	p.failAfter(t.cut, t.loss)\n",
		New: `	if broken.Is("an operation fails with an earlier loss than the one that cut it") {
		p.failAfter(t.cut, p.losses.oldestPending())
	} else {
		p.failAfter(t.cut, t.loss)
	}
`,
	},
	{
		Name: "a joiner ignores an early refusal", Property: "P5", File: "fault/agent/agent.go",
		Test: "fault/agent TestRefused",
		Old:  "	if a.machine == nil && a.onJoin != nil { // this process",
		New:  `	if !broken.Is("a joiner ignores an early refusal") && a.machine == nil && a.onJoin != nil { // this process`,
	},
	{
		Name: "a frame's length is not checked", Property: "P5", File: "internal/base/wire/header.go",
		Test: "internal/base/wire TestLengthIsChecked",
		Old:  "x>>lengthBits != checkOf(h.Length) {",
		New:  `x>>lengthBits != checkOf(h.Length) && !broken.Is("a frame's length is not checked") {`,
	},
	{
		Name: "a rank that was paused vouches for a silent one", Property: "P6", File: "fault/probe.go",
		Test: "fault TestAStoppedRankDoesNotVouchForASilentOne",
		Old:  "if steady && ",
		New:  `if (steady || broken.Is("a rank that was paused vouches for a silent one")) && `,
	},
	{
		Name: "an overtaken ballot still expects promises", Property: "P6", File: "fault/proposer.go",
		Test: "fault TestAnOvertakenBallotExpectsNoPromise",
		Old:  "\tif p.attempt == nil {\n\t\tclear(",
		New: `	if p.attempt == nil && !broken.Is("an overtaken ballot still expects promises") {
		clear(`,
	},
	{
		Name: "a rank that sent a large contribution counts as absent", Property: "P6", File: "collectives/publish.go",
		Test: "collectives TestRankThatSentLargeContributionHasArrived",
		Old:  "				s.pub.Store(stamp | 1<<1 | sealedBit)\n",
		New: `				if !broken.Is("a rank that sent a large contribution counts as absent") {
					s.pub.Store(stamp | 1<<1 | sealedBit)
				}
`,
	},
	{
		Name: "a joiner takes a silent member's groups for closed", Property: "P5", File: "pg/joiner.go",
		Test: "pg TestJoinerWithSilentMember",
		Old:  "p != nil && !p.Dead() && !answered",
		New:  `p != nil && !p.Dead() && !(broken.Is("a joiner takes a silent member's groups for closed") && p.Silent()) && !answered`,
	},
	{
		Name: "an evicted joiner keeps asking for its groups", Property: "P5", File: "pg/joiner.go",
		Test: "pg TestJoinerEvictedWhileFetchingOptions",
		Old:  "	case fault.Refused:\n		return false, fmt",
		New: `	case fault.Refused:
		if broken.Is("an evicted joiner keeps asking for its groups") {
			return false, nil
		}
		return false, fmt`,
	},
	{
		Name: "a joiner takes a group that no member describes for closed", Property: "P5", File: "pg/joiner.go",
		Test: "pg TestJoinerFailsGroupWithUnknownOptions",
		Old:  "			opts[g.ID] = groupRecord{unknown: true}\n",
		New: `			if !broken.Is("a joiner takes a group that no member describes for closed") {
				opts[g.ID] = groupRecord{unknown: true}
			}
`,
	},
	{
		Name: "a rank behind a broken link counts as late", Property: "P6", File: "fault/tracer.go",
		Test: "fault TestALinkThatIsDownIsNotLate",
		Old:  "\tif p.Host == t.host && (carried == 0",
		New:  `	if broken.Is("a rank behind a broken link counts as late") || p.Host == t.host && (carried == 0`,
	},
	{
		Name: "a reply through another rank is no sign of life", Property: "P6", File: "fault/probe.go",
		Test: "fault TestProbeThroughAnother",
		Old:  "\tx.last = p.now\n",
		New: `	if !broken.Is("a reply through another rank is no sign of life") {
		x.last = p.now
	}
`,
	},
	{
		Name: "a leaving rank takes a refusal for an eviction", Property: "P5", File: "fault/agent/agent.go",
		Test: "fault/agent TestRefused",
		Old:  "		a.step(fault.Disowned(",
		New: `		if broken.Is("a leaving rank takes a refusal for an eviction") {
			a.effect(fault.Evicted{Epoch: v.Epoch})
			return
		}
		a.step(fault.Disowned(`,
	},
	{
		Name: "a rank that has dispatched counts as having combined", Property: "P6", File: "fault/judge.go",
		Test: "fault TestARankThatHasArrivedIsNotLate",
		Old:  "(waitfor.Reached{Op: g.Issued, Owes: g.Owes}).At(s.Seq)",
		New: `((waitfor.Reached{Op: g.Issued, Owes: g.Owes}).At(s.Seq) ||
				broken.Is("a rank that has dispatched counts as having combined") && (waitfor.Reached{Op: g.Issued}).At(s.Seq))`,
	},
	{
		Name: "an admission waits for a stopped rank", Property: "P5", File: "fault/admitter.go",
		Test: "fault TestAdmissionDoesNotWaitForAStoppedRank",
		Old:  "case a.lasted(r.blockedSince, limit):",
		New:  `case a.lasted(r.blockedSince, limit) && (r.boundary != 0 || !broken.Is("an admission waits for a stopped rank")):`,
	},
	{
		Name: "a joiner waits for a dead member", Property: "P5", File: "pg/joiner.go",
		Test: "pg TestJoinerDoesNotWaitForDeadMember",
		Old:  "		if !errors.Is(err, context.DeadlineExceeded) {",
		New:  `		if !errors.Is(err, context.DeadlineExceeded) && !broken.Is("a joiner waits for a dead member") {`,
	},
	{
		Name: "a joiner asks only the first member for its Welcome", Property: "P6", File: "pg/joiner.go",
		Test: "pg TestJoinerAsksMemberThatAdmittedIt",
		Old:  "silent > 0 && n != (mesh.Nonce{})",
		New:  `silent > 0 && !broken.Is("a joiner asks only the first member for its Welcome") && n != (mesh.Nonce{})`,
	},
	{
		Name: "a joiner does not welcome one that was admitted with it", Property: "P6", File: "fault/viewlog.go",
		Test: "fault TestAJoinerWelcomesAnotherOfItsAdmission",
		Old:  "l.admissionOf(p.ID); c != nil {",
		New:  `l.admissionOf(p.ID); c != nil && !(broken.Is("a joiner does not welcome one that was admitted with it") && c.gained.Has(l.self.Slot)) {`,
	},
	{
		Name: "a new member forgets a refusal from before its start", Property: "P4", File: "fault/agent/agent.go",
		Test: "fault/agent TestRefused",
		Old:  "		for _, again := range a.refused {",
		New: `		if broken.Is("a new member forgets a refusal from before its start") {
			a.refused = nil
		}
		for _, again := range a.refused {`,
	},
	{
		Name: "the witness's vote of a later epoch is overwritten", Property: "P7", File: "fault/witness.go",
		Test: "fault TestVoteOfALaterEpochIsSeenAgain",
		Old:  "\tif w.record.Epoch >= w.view.Epoch {",
		New:  `	if w.record.Epoch >= w.view.Epoch && !broken.Is("the witness's vote of a later epoch is overwritten") {`,
	},
	{
		Name: "an evicted process is admitted again", Property: "P8", File: "fault/hold.go",
		Test: "fault TestAnEvictedNonceIsNotAdmitted",
		Old:  "\t\tif g.log.evictionOf(p.Nonce) != nil {",
		New:  `		if !broken.Is("an evicted process is admitted again") && g.log.evictionOf(p.Nonce) != nil {`,
	},
	{
		Name: "a proposer waits for the links of a dead rank", Property: "P5", File: "fault/proposer.go",
		Test: "fault TestABrokenLinkIsNoReasonToWait",
		Old:  "p.judge.linkBrokeWithin(p.cfg.HeartbeatLimit) {",
		New:  `p.judge.linkBrokeWithin(p.cfg.HeartbeatLimit) || broken.Is("a proposer waits for the links of a dead rank") && p.judge.brokenSince != 0 {`,
	},
	{
		Name: "a rank in a Boundary reports only to the first leader", Property: "P5", File: "pg/gate.go",
		Test: "pg TestGateReportsReadyToNextLeader",
		Old:  "a.holds++",
		New:  `if !broken.Is("a rank in a Boundary reports only to the first leader") || a.holds == 0 { a.holds++ }`,
	},
	{
		Name: "a joiner's messages ignore a pending loss", Property: "P5", File: "pg/messenger.go",
		Test: "pg TestJoinerMessagesFailWithPendingLoss",
		Old:  "inherit(e *RankLost) {\n",
		New:  "inherit(e *RankLost) {\n\tif broken.Is(\"a joiner's messages ignore a pending loss\") {\n\t\treturn\n\t}\n",
	},
	{
		Name: "Boundaries are counted before the hold", Property: "P5", File: "fault/hold.go",
		Test: "fault TestBoundariesAreCountedAfterTheHold",
		Old:  "\tif g.hold.counted {",
		New:  `	if g.hold.counted || broken.Is("Boundaries are counted before the hold") {`,
	},
	{
		Name: "a send on a closed link reports no loss", Property: "P6", File: "pg/internal/p2p/window.go",
		Test: "pg/internal/p2p TestSendToAnEvictedRankReportsALoss",
		Old:  "&& !errors.Is(err, device.ErrClosed) {",
		New:  `&& (broken.Is("a send on a closed link reports no loss") || !errors.Is(err, device.ErrClosed)) {`,
	},
	{
		Name: "a joiner waits for a suspected member", Property: "P6", File: "pg/joiner.go",
		Test: "pg TestJoinerDoesNotWaitForSuspect",
		Old:  "(n == 0 || !j.answers.isSuspected(x.ID))",
		New:  `(n == 0 || broken.Is("a joiner waits for a suspected member") || !j.answers.isSuspected(x.ID))`,
	},
	{
		Name: "reports about a rank apply to its replacement", Property: "P6", File: "fault/reports.go",
		Test: "fault TestReportsOnAPredecessorAreForgotten",
		Old:  "\t\tr.Silent = r.Silent.And(remaining)\n",
		New: `		if !broken.Is("reports about a rank apply to its replacement") {
			r.Silent = r.Silent.And(remaining)
		}
`,
	},
	{
		Name: "a joiner stays in its Boundary after its first call", Property: "P3", File: "pg/gate.go",
		Test: "pg TestJoinerLeavesBoundaryWithFirstCall",
		Old:  "func (b *boundaryCounter) moveOn() {\n	if b.justJoined.Load() {",
		New:  "func (b *boundaryCounter) moveOn() {\n	if b.justJoined.Load() && !broken.Is(\"a joiner stays in its Boundary after its first call\") {",
	},
	{
		Name: "a message in transit is a deadlock", Property: "P11", File: "fault/probation.go",
		Test: "fault TestMessageInTransitIsNoDeadlock",
		Old:  "received := messages &&",
		New:  `received := !broken.Is("a message in transit is a deadlock") && messages &&`,
	},
	{
		Name: "members are late for a joiner's own call", Property: "P11", File: "fault/tracer.go",
		Test: "fault TestJoinersTimeout",
		Old:  "if alone && ",
		New:  `if alone && !broken.Is("members are late for a joiner's own call") && `,
	},
	{
		Name: "a joiner pays for the others' deadlock", Property: "P11", File: "fault/deadlock.go",
		Test: "fault TestJoinerIsNotBlamedForADeadlockOfEstablishedRanks",
		Old:  "if !none(g.stuck(kept)) {",
		New:  `if !none(g.stuck(kept)) && !broken.Is("a joiner pays for the others' deadlock") {`,
	},
}
