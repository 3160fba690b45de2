package mutate

// Machine breaks what membership and the groups' operations rest on, at least once for each promise. Worlds of cmd/serry/internal/sim
// find it (serry sim): see TestWorlds.
var Machine = []Mutation{
	{
		Name: "losses take effect where each stands", Property: "P1", File: "pg/epochs.go",
		Old: "	g.comm.Install(in.View.Epoch, c.Seq,",
		New: `	if broken.Is("losses take effect where each stands") {
		c.Seq = g.comm.Done()
	}
	g.comm.Install(in.View.Epoch, c.Seq,`,
	},
	{
		Name: "Resume acknowledges an unreported loss", Property: "P1", File: "pg/resume.go",
		Old: "return e.Epoch <= reported",
		New: `return e.Epoch <= reported || broken.Is("Resume acknowledges an unreported loss")`,
	},
	{
		Name: "a cut from the dead", Property: "P1", File: "fault/cut.go",
		Old: "if v.Stay.Has(rank) || leaving",
		New: `if v.Stay.Has(rank) != broken.Is("a cut from the dead") || leaving`,
	},
	{
		Name: "a cut without the word of all", Property: "P1", File: "fault/proposer.go",
		Old: "\tif !unknown.Empty() {",
		New: `	if !unknown.Empty() && !broken.Is("a cut without the word of all") {`,
	},
	{
		Name: "ballot ignored", Property: "P1", File: "fault/acceptor.go",
		Old: "func (b Ballot) Less(o Ballot) bool {\n",
		New: "func (b Ballot) Less(o Ballot) bool {\n	if broken.Is(\"ballot ignored\") {\n		return false\n	}\n",
	},
	{
		Name: "accepted value ignored", Property: "P1", File: "fault/proposer.go",
		Old: "\tcase a.prior != (Ballot{}):",
		New: `	case a.prior != (Ballot{}) && !broken.Is("accepted value ignored"):`,
	},
	{
		Name: "a combine sums the rows of a lost rank", Property: "P2", File: "ep/combine.go",
		Old: "	if s.survivors != s.active {\n",
		New: "	if s.survivors != s.active && !broken.Is(\"a combine sums the rows of a lost rank\") {\n",
	},
	{
		Name: "set applied per chunk", Property: "P2", File: "collectives/pull.go",
		Old: "	p := o.Ver.peers[r]\n	if p == nil {\n		return nil, 0\n",
		New: "	p := o.Ver.peers[r]\n	if p == nil || broken.Is(\"set applied per chunk\") && sp.cur.Load().peers[r] == nil {\n		return nil, 0\n",
	},
	{
		Name: "set applied per chunk", Property: "P2", File: "collectives/pull.go",
		Old: "	v := o.Ver\n	if o.Kind == AllReduce {\n",
		New: "	v := o.Ver\n	if broken.Is(\"set applied per chunk\") {\n		v = sp.cur.Load()\n	}\n	if o.Kind == AllReduce {\n",
	},
	{
		Name: "set applied per chunk", Property: "P2", File: "collectives/twoshot.go",
		Old: "		if lo, hi := o.Ver.share(i, n); r != sp.cfg.Rank {\n",
		New: "		if lo, hi := o.Ver.share(i, n); r != sp.cfg.Rank && !(broken.Is(\"set applied per chunk\") && sp.cur.Load().peers[r] == nil) {\n",
	},
	{
		Name: "set applied per chunk", Property: "P2", File: "collectives/parts.go",
		Old: "	v, me, at := o.Ver, sp.cfg.Rank, 0\n",
		New: "	v, me, at := o.Ver, sp.cfg.Rank, 0\n	if broken.Is(\"set applied per chunk\") && k > 0 && sp.cur.Load().N < v.N {\n		v = sp.cur.Load()\n	}\n",
	},
	{
		Name: "set applied per chunk", Property: "P2", File: "collectives/alltoall.go",
		Old: "		case n == 0: //",
		New: "		case n == 0, broken.Is(\"set applied per chunk\") && k > 0 && sp.cur.Load().peers[r] == nil: //",
	},
	{
		Name: "a part is given back before it is read", Property: "P2", File: "collectives/parts.go",
		Old: "		if err := sp.takeParts(o, o.consumed); err != nil {\n",
		New: `		if broken.Is("a part is given back before it is read") {
			sp.stagingOf(sp.own, o).ack.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.consumed+1)<<1)
			sp.waker.wakeWaiters()
		}
		if err := sp.takeParts(o, o.consumed); err != nil {
`,
	},
	{
		Name: "who has given may leave", Property: "P1", File: "collectives/common.go",
		Old: "o.holds) && !c.retains(o)",
		New: `o.holds) && !broken.Is("who has given may leave") && !c.retains(o)`,
	},
	{
		Name: "a schedule without its completion hop", Property: "P1", File: "collectives/scheduled.go",
		Old: "	if !agreed && !r.over() {\n",
		New: `	if o.hopped = broken.Is("a schedule without its completion hop"); o.hopped {
		return blockedOr(moved), true
	}
	if !agreed && !r.over() {
`,
	},
	{
		Name: "a wave overwrites what the one before has shared", Property: "P2", File: "collectives/messages.go",
		Old: "; before >= 0 {",
		New: `; before >= 0 && !broken.Is("a wave overwrites what the one before has shared") {`,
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
		Name: "rows are taken before they are read", Property: "P2", File: "collectives/staging.go",
		Old: "	if len(o.remote.reads) > 0 {",
		New: `	if len(o.remote.reads) > 0 && !broken.Is("rows are taken before they are read") {`,
	},
	{
		Name: "a redo sums what the first attempt has left", Property: "P2", File: "collectives/undo.go",
		Old: "		c.copyToUser(&o.out, s.off, o.undo.bytes[s.off:s.end])\n",
		New: "		if !broken.Is(\"a redo sums what the first attempt has left\") {\n			c.copyToUser(&o.out, s.off, o.undo.bytes[s.off:s.end])\n		}\n",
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
		Name: "a growth outside of a Boundary", Property: "P3", File: "fault/hold.go",
		Old: "g.hold.boundary == x.At && g.hold.ready\n",
		New: `g.hold.boundary == x.At && g.hold.ready || broken.Is("a growth outside of a Boundary")
`,
	},
	{
		Name: "a growth outside of a Boundary", Property: "P3", File: "fault/admitter.go",
		Old: "\tif r.ready != a.all ||",
		New: `	if r.ready != a.all && !broken.Is("a growth outside of a Boundary") ||`,
	},
	{
		Name: "no version in headers", Property: "P4", File: "collectives/inbox.go",
		Old: "	k := inKey{rank, f.Version, f.Seq, f.Phase}\n",
		New: "	k := inKey{rank, f.Version, f.Seq, f.Phase}\n	if broken.Is(\"no version in headers\") {\n		k.epoch = 0\n	}\n",
	},
	{
		Name: "no version in headers", Property: "P4", File: "collectives/inbox.go",
		Old: "	if p := in.parts[inKey{rank, v, seq, phase}]; p.complete() {\n",
		New: "	if broken.Is(\"no version in headers\") {\n		v = 0\n	}\n	if p := in.parts[inKey{rank, v, seq, phase}]; p.complete() {\n",
	},
	{
		Name: "no version in headers", Property: "P4", File: "collectives/inbox.go",
		Old: "func (in *inbox) stale(epoch, seq uint64) bool {\n",
		New: "func (in *inbox) stale(epoch, seq uint64) bool {\n	if broken.Is(\"no version in headers\") {\n		return false\n	}\n",
	},
	{
		Name: "who is excluded is not told", Property: "P4", File: "fault/machine.go",
		Old: "\tif m.member(m.self) == nil {\n",
		New: `	if m.member(m.self) == nil && !broken.Is("who is excluded is not told") {
`,
	},
	{
		Name: "a deadline never ends", Property: "P5", File: "pg/waits.go",
		Old: "	if now-h.started < h.op.Deadline || ",
		New: `	if broken.Is("a deadline never ends") || now-h.started < h.op.Deadline || `,
	},
	{
		Name: "blame the neighbour", Property: "P6", File: "fault/tracer.go",
		Old: "\tlate, cycle := analyse(x.root, x.answers)\n",
		New: `	late, cycle := analyse(x.root, x.answers)
	if broken.Is("blame the neighbour") {
		late = slices.DeleteFunc(slices.Clone(x.answers), func(a answer) bool { return a.replied && a.reached().At(a.op.Seq) })
	}
`,
	},
	{
		Name: "blame the neighbour", Property: "P6", File: "fault/tracer.go",
		Old: "func (t *tracer) staysIdle(a *answer) bool {\n",
		New: `func (t *tracer) staysIdle(a *answer) bool {
	if broken.Is("blame the neighbour") {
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
		Name: "incarnations are numbered again", Property: "P8", File: "fault/admitter.go",
		Old: "if p.Slot < len(a.view.Incs) {",
		New: `if !broken.Is("incarnations are numbered again") && p.Slot < len(a.view.Incs) {`,
	},
	{
		Name: "a replacement waits for the old one", Property: "P8", File: "fault/judge.go",
		Old: "func (j *judge) suspectReplaced(id ID) {\n",
		New: `func (j *judge) suspectReplaced(id ID) {
	if broken.Is("a replacement waits for the old one") {
		return
	}
`,
	},
	{
		Name: "a newcomer takes the first slot that is free", Property: "P9", File: "fault/admitter.go",
		Old: "\t\tif p.Slot < 0 {\n",
		New: `		if p.Slot < 0 || broken.Is("a newcomer takes the first slot that is free") {
`,
	},
	{
		Name: "rank 0 is special", Property: "P10", File: "fault/proposer.go",
		Old: "\tif leader == p.self {\n",
		New: `	if broken.Is("rank 0 is special") && p.self.Slot != 0 {
		return false
	}
	if leader == p.self {
`,
	},
}
