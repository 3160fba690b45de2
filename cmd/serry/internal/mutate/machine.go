package mutate

// Machine lists mutations of the membership protocol and of the groups' operations, at least one for each guarantee. TestWorlds checks
// that the simulator (`serry sim`) detects them.
var Machine = []Mutation{
	{
		Name: "each rank applies a loss at its own operation", Property: "P1", File: "pg/install.go",
		Old: "	g.comm.Install(in.View.Epoch, c.Seq,",
		New: `	if broken.Is("each rank applies a loss at its own operation") {
		c.Seq = g.comm.Done()
	}
	g.comm.Install(in.View.Epoch, c.Seq,`,
	},
	{
		Name: "Resume acknowledges an unreported loss", Property: "P1", File: "pg/epochs.go",
		Old: "return e.Epoch <= reported",
		New: `return e.Epoch <= reported || broken.Is("Resume acknowledges an unreported loss")`,
	},
	{
		Name: "the cut uses the progress of evicted ranks", Property: "P1", File: "fault/cut.go",
		Old: "if v.Stay.Has(rank) || leaving",
		New: `if v.Stay.Has(rank) != broken.Is("the cut uses the progress of evicted ranks") || leaving`,
	},
	{
		Name: "the cut is chosen without every survivor's progress", Property: "P1", File: "fault/proposer.go",
		Old: "\tif !unknown.Empty() {",
		New: `	if !unknown.Empty() && !broken.Is("the cut is chosen without every survivor's progress") {`,
	},
	{
		Name: "ballots are not compared", Property: "P1", File: "fault/acceptor.go",
		Old: "func (b Ballot) Less(o Ballot) bool {\n",
		New: "func (b Ballot) Less(o Ballot) bool {\n	if broken.Is(\"ballots are not compared\") {\n		return false\n	}\n",
	},
	{
		Name: "a proposer ignores an accepted value", Property: "P1", File: "fault/proposer.go",
		Old: "\tcase a.prior != (Ballot{}):",
		New: `	case a.prior != (Ballot{}) && !broken.Is("a proposer ignores an accepted value"):`,
	},
	{
		Name: "host sums keep a lost relay", Property: "P2", File: "ep/combine.go",
		Old: "s.out.returning != nil && c.survivors != s.active {",
		New: `s.out.returning != nil && c.survivors != s.active && !broken.Is("host sums keep a lost relay") {`,
	},
	{
		Name: "a relay sends before it has summed", Property: "P2", File: "collectives/publish.go",
		Old: "o.remote.prepare == nil &&",
		New: `(o.remote.prepare == nil || broken.Is("a relay sends before it has summed")) &&`,
	},
	{
		Name: "a relay sums before its host has arrived", Property: "P2", File: "collectives/relay.go",
		Old: "h.digest != o.h.digest || sp.stagingOf(p.area.Load(), o).pub.Load()&sealedBit == 0 {\n",
		New: "h.digest != o.h.digest || sp.stagingOf(p.area.Load(), o).pub.Load()&sealedBit == 0 {\n" +
			`			if broken.Is("a relay sums before its host has arrived") && p.area.Load() != nil {
				continue
			}
`,
	},
	{
		Name: "relayed rows are read before the hop", Property: "P2", File: "ep/hostrows.go",
		Old: "	s.in.fetch()\n",
		New: `	s.in.fetch()
	if broken.Is("relayed rows are read before the hop") {
		s.disp.relay.findRows()
	}
`,
	},
	{
		Name: "a combine sums the rows of a lost rank", Property: "P2", File: "ep/combine.go",
		Old: "	if c.survivors != s.active {\n",
		New: "	if c.survivors != s.active && !broken.Is(\"a combine sums the rows of a lost rank\") {\n",
	},
	{
		Name: "the contributors change between chunks", Property: "P2", File: "collectives/pull.go",
		Old: "	p := o.Ver.peers[r]\n	if p == nil {\n		return nil, 0\n",
		New: "	p := o.Ver.peers[r]\n	if p == nil || broken.Is(\"the contributors change between chunks\") && sp.cur.Load().peers[r] == nil {\n		return nil, 0\n",
	},
	{
		Name: "the contributors change between chunks", Property: "P2", File: "collectives/pull.go",
		Old: "	v := o.Ver\n	if o.Kind == AllReduce {\n",
		New: "	v := o.Ver\n	if broken.Is(\"the contributors change between chunks\") {\n		v = sp.cur.Load()\n	}\n	if o.Kind == AllReduce {\n",
	},
	{
		Name: "the contributors change between chunks", Property: "P2", File: "collectives/twoshot.go",
		Old: "		if lo, hi := o.Ver.share(i, n); r != sp.cfg.Rank {\n",
		New: "		if lo, hi := o.Ver.share(i, n); r != sp.cfg.Rank && !(broken.Is(\"the contributors change between chunks\") && sp.cur.Load().peers[r] == nil) {\n",
	},
	{
		Name: "the contributors change between chunks", Property: "P2", File: "collectives/parts.go",
		Old: "	v, me, at := o.Ver, sp.cfg.Rank, 0\n",
		New: "	v, me, at := o.Ver, sp.cfg.Rank, 0\n	if broken.Is(\"the contributors change between chunks\") && k > 0 && sp.cur.Load().N < v.N {\n		v = sp.cur.Load()\n	}\n",
	},
	{
		Name: "the contributors change between chunks", Property: "P2", File: "collectives/alltoall.go",
		Old: "		case n == 0: //",
		New: "		case n == 0, broken.Is(\"the contributors change between chunks\") && k > 0 && sp.cur.Load().peers[r] == nil: //",
	},
	{
		Name: "a chunk is acknowledged before it is read", Property: "P2", File: "collectives/parts.go",
		Old: "		if err := sp.takeParts(o, o.consumed); err != nil {\n",
		New: `		if broken.Is("a chunk is acknowledged before it is read") {
			sp.stagingOf(sp.own, o).ack.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.consumed+1)<<1)
			sp.waker.wakeWaiters()
		}
		if err := sp.takeParts(o, o.consumed); err != nil {
`,
	},
	{
		Name: "a rank returns as soon as it has contributed", Property: "P1", File: "collectives/common.go",
		Old: "o.holds) && !c.retains(o)",
		New: `o.holds) && !broken.Is("a rank returns as soon as it has contributed") && !c.retains(o)`,
	},
	{
		Name: "a scheduled collective skips its completion round", Property: "P1", File: "collectives/scheduled.go",
		Old: "	if !belowCut && !r.over() {\n",
		New: `	if o.hopped = broken.Is("a scheduled collective skips its completion round"); o.hopped {
		return blockedOr(moved), true
	}
	if !belowCut && !r.over() {
`,
	},
	{
		Name: "a wave of an exchange overwrites the previous wave's data", Property: "P2", File: "collectives/messages.go",
		Old: "; before >= 0 {",
		New: `; before >= 0 && !broken.Is("a wave of an exchange overwrites the previous wave's data") {`,
	},
	{
		Name: "memory stays registered after the call", Property: "P4", File: "collectives/remote.go",
		Old: "	x.exports.revoke()\n",
		New: "	if !broken.Is(\"memory stays registered after the call\") {\n		x.exports.revoke()\n	}\n",
	},
	{
		Name: "a cancelled read is not drained", Property: "P4", File: "collectives/read.go",
		Old: "func (r *read) free() {\n	if r.state == readPosted {",
		New: "func (r *read) free() {\n	if r.state == readPosted && !broken.Is(\"a cancelled read is not drained\") {",
	},
	{
		Name: "rows are used before their remote read completes", Property: "P2", File: "collectives/staging.go",
		Old: "	if len(o.remote.reads) > 0 ||",
		New: `	if len(o.remote.reads) > 0 && !broken.Is("rows are used before their remote read completes") ||`,
	},
	{
		Name: "rows are used before their stream has ended", Property: "P2", File: "collectives/instream.go",
		Old: "		return s.have == s.length\n",
		New: "		return s.have == s.length || o.Kind == Exchange && broken.Is(\"rows are used before their stream has ended\")\n",
	},
	{
		Name: "the early frames of a stream are dropped", Property: "P2", File: "collectives/instream.go",
		Old: "	sink.fill(0, arrived)\n",
		New: "	if !broken.Is(\"the early frames of a stream are dropped\") {\n		sink.fill(0, arrived)\n	}\n",
	},
	{
		Name: "a lost rank's whole input is not forwarded", Property: "P2", File: "collectives/forward.go",
		Old: "|| !h.whole &&",
		New: `|| (!h.whole || broken.Is("a lost rank's whole input is not forwarded")) &&`,
	},
	{
		Name: "a repeated operation sums a partial result", Property: "P2", File: "collectives/undo.go",
		Old: "		c.copyToUser(&o.out, s.off, o.undo.bytes[s.off:s.end])\n",
		New: "		if !broken.Is(\"a repeated operation sums a partial result\") {\n			c.copyToUser(&o.out, s.off, o.undo.bytes[s.off:s.end])\n		}\n",
	},
	{
		Name: "a receive stays posted after its operation", Property: "P4", File: "collectives/push.go",
		Old: "		v.peers[rank].landing.End()\n",
		New: "		if !broken.Is(\"a receive stays posted after its operation\") {\n			v.peers[rank].landing.End()\n		}\n",
	},
	{
		Name: "a retained result is forgotten", Property: "P2", File: "collectives/inbox.go",
		Old: "	for _, p := range v.remotes {\n		low = min(low, p.done.Load())\n	}\n",
		New: "	for _, p := range v.remotes {\n		if !broken.Is(\"a retained result is forgotten\") {\n			low = min(low, p.done.Load())\n		}\n	}\n",
	},
	{
		Name: "a joiner is admitted outside a Boundary", Property: "P3", File: "fault/hold.go",
		Old: "g.hold.boundary == x.At && g.hold.ready\n",
		New: `g.hold.boundary == x.At && g.hold.ready || broken.Is("a joiner is admitted outside a Boundary")
`,
	},
	{
		Name: "a joiner is admitted outside a Boundary", Property: "P3", File: "fault/admitter.go",
		Old: "\tif r.ready != a.all ||",
		New: `	if r.ready != a.all && !broken.Is("a joiner is admitted outside a Boundary") ||`,
	},
	{
		Name: "message headers omit the epoch", Property: "P4", File: "collectives/inbox.go",
		Old: "	k := inKey{rank, f.Version, f.Seq, f.Phase}\n",
		New: "	k := inKey{rank, f.Version, f.Seq, f.Phase}\n	if broken.Is(\"message headers omit the epoch\") {\n		k.epoch = 0\n	}\n",
	},
	{
		Name: "message headers omit the epoch", Property: "P4", File: "collectives/inbox.go",
		Old: "	if p := in.parts[inKey{rank, v, seq, phase}]; p.complete() {\n",
		New: "	if broken.Is(\"message headers omit the epoch\") {\n		v = 0\n	}\n	if p := in.parts[inKey{rank, v, seq, phase}]; p.complete() {\n",
	},
	{
		Name: "message headers omit the epoch", Property: "P4", File: "collectives/inbox.go",
		Old: "func (in *inbox) stale(epoch, seq uint64) bool {\n",
		New: "func (in *inbox) stale(epoch, seq uint64) bool {\n	if broken.Is(\"message headers omit the epoch\") {\n		return false\n	}\n",
	},
	{
		Name: "an evicted rank is not told", Property: "P4", File: "fault/machine.go",
		Old: "\tif m.member(m.self) == nil {\n",
		New: `	if m.member(m.self) == nil && !broken.Is("an evicted rank is not told") {
`,
	},
	{
		Name: "a deadline never expires", Property: "P5", File: "pg/waitreporter.go",
		Old: "	if now-h.started < h.op.Deadline || ",
		New: `	if broken.Is("a deadline never expires") || now-h.started < h.op.Deadline || `,
	},
	{
		Name: "a timeout blames a waiting rank, not the late one", Property: "P6", File: "fault/tracer.go",
		Old: "\tlate, cycle := analyse(x.root, x.answers)\n",
		New: `	late, cycle := analyse(x.root, x.answers)
	if broken.Is("a timeout blames a waiting rank, not the late one") {
		late = slices.DeleteFunc(slices.Clone(x.answers), func(a answer) bool { return a.replied && a.reached().At(a.op.Seq) })
	}
`,
	},
	{
		Name: "a timeout blames a waiting rank, not the late one", Property: "P6", File: "fault/tracer.go",
		Old: "func (t *tracer) staysIdle(a *answer) bool {\n",
		New: `func (t *tracer) staysIdle(a *answer) bool {
	if broken.Is("a timeout blames a waiting rank, not the late one") {
		return true
	}
`,
	},
	{
		Name: "no grace period after an outage", Property: "P6", File: "fault/detector.go",
		Old: "return d.now < d.graceUntil",
		New: `return d.now < d.graceUntil && !broken.Is("no grace period after an outage")`,
	},
	{
		Name: "commit without a quorum", Property: "P7", File: "fault/quorum_rule.go",
		Old: "\tif e.cfg.Witness {\n",
		New: `	if broken.Is("commit without a quorum") {
		return !votes.Empty()
	}
	if e.cfg.Witness {
`,
	},
	{
		Name: "any half is a quorum", Property: "P7", File: "fault/quorum_rule.go",
		Old: "voters.Has(v.Members[0].Slot)",
		New: `(voters.Has(v.Members[0].Slot) || broken.Is("any half is a quorum"))`,
	},
	{
		Name: "incarnation numbers are reused", Property: "P8", File: "fault/admitter.go",
		Old: "if p.Slot < len(a.view.Incs) {",
		New: `if !broken.Is("incarnation numbers are reused") && p.Slot < len(a.view.Incs) {`,
	},
	{
		Name: "a replacement does not evict its predecessor", Property: "P8", File: "fault/judge.go",
		Old: "func (j *judge) suspectReplaced(id ID) {\n",
		New: `func (j *judge) suspectReplaced(id ID) {
	if broken.Is("a replacement does not evict its predecessor") {
		return
	}
`,
	},
	{
		Name: "a joiner ignores its rank and takes the first free one", Property: "P9", File: "fault/admitter.go",
		Old: "\t\tif p.Slot < 0 {\n",
		New: `		if p.Slot < 0 || broken.Is("a joiner ignores its rank and takes the first free one") {
`,
	},
	{
		Name: "only rank 0 can propose", Property: "P10", File: "fault/proposer.go",
		Old: "\tif leader == p.self {\n",
		New: `	if broken.Is("only rank 0 can propose") && p.self.Slot != 0 {
		return false
	}
	if leader == p.self {
`,
	},
	{
		Name: "a joiner's mismatch aborts the group", Property: "P11", File: "fault/arbiter.go",
		Old: "case b.member(e.Peer) == nil ||",
		New: `case broken.Is("a joiner's mismatch aborts the group") || b.member(e.Peer) == nil ||`,
	},
	{
		Name: "a joiner's deadlock fails the groups", Property: "P11", File: "fault/tracer.go",
		Old: "if x.graph != nil {",
		New: `if x.graph != nil && !broken.Is("a joiner's deadlock fails the groups") {`,
	},
	{
		Name: "a joiner's deadlock waits for the timeout", Property: "P11", File: "fault/probation.go",
		Old: "if w.tracer.onProbation {",
		New: `if w.tracer.onProbation && !broken.Is("a joiner's deadlock waits for the timeout") {`,
	},
	{
		Name: "a mismatch evicts all joiners", Property: "P11", File: "fault/arbiter.go",
		Old: "a.Caller.Digest == model.Digest",
		New: `a.Caller.Digest == model.Digest && !(a.onProbation() && broken.Is("a mismatch evicts all joiners"))`,
	},
	{
		Name: "a mismatch that a cut has undone is reported", Property: "P11", File: "pg/probation.go",
		Old: "case !next.Retracts(seq):",
		New: `case !next.Retracts(seq) || broken.Is("a mismatch that a cut has undone is reported"):`,
	},
}
