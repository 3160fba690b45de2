package mutate

import "slices"

// All returns the mutations of all tables.
func All() []Mutation {
	return slices.Concat(Collectives, Machine, Slips, Paxos, Mended, GPU, Proxy, Guards)
}

// Collectives lists mutations of the shared-memory protocol that the ranks of one host use for collectives.
var Collectives = []Mutation{
	{
		// Ranks detect arrival by a shared count of those that have published, instead of by each rank's own stamp.
		Name: "arrival is a shared count, not each rank's stamp", Property: "P2", File: "collectives/publish.go",
		Old: "		faultpoint.Hit(faultpoint.WakeBefore)\n		sp.waker.wakeWaiters()\n",
		New: `		faultpoint.Hit(faultpoint.WakeBefore)
		if n := sp.counter(); broken.Is("arrival is a shared count, not each rank's stamp") {
			for v := n.Load(); !n.CompareAndSwap(v, v+1); v = n.Load() {
			}
		}
		sp.waker.wakeWaiters()
`,
	},
	{
		Name: "arrival is a shared count, not each rank's stamp", Property: "P2", File: "collectives/common.go",
		Old: "			if w>>stampShift != stamp {\n				return Blocked\n			}\n			if le.Uint64",
		New: `			if n := c.counter(); broken.Is("arrival is a shared count, not each rank's stamp") {
				if n.Load() < o.Seq*uint64(v.N) {
					return Blocked
				}
				o.arrived++
				continue
			}
			if w>>stampShift != stamp {
				return Blocked
			}
			if le.Uint64`,
	},
	{
		Name: "arrival is a shared count, not each rank's stamp", Property: "P2", File: "collectives/common.go",
		Old: "func (c *common) stampsValid(o *Op) bool {\n",
		New: "func (c *common) counter() Word { return c.mem.Word64(c.cfg.Words, c.controlOffset+448) }\n\nfunc (c *common) stampsValid(o *Op) bool {\n	if broken.Is(\"arrival is a shared count, not each rank's stamp\") {\n		return true\n	}\n",
	},
	{
		Name: "stamps are not checked again before returning", Property: "P4", File: "collectives/staging.go",
		Old: "	if !sp.stampsValid(o) {\n		return Blocked",
		New: "	if !broken.Is(\"stamps are not checked again before returning\") && !sp.stampsValid(o) {\n		return Blocked",
	},
	{
		Name: "a staging buffer is reused while a peer reads it", Property: "P2", File: "collectives/step.go",
		Old: "if o.published == 0 && !c.reusable(o) {",
		New: `if o.published == 0 && !broken.Is("a staging buffer is reused while a peer reads it") && !c.reusable(o) {`,
	},
	{
		Name: "waiters are unregistered but not woken", Property: "P5", File: "collectives/wait.go",
		Old: "	wk.gen.Add(1)\n	wk.mem.Wake(wk.gen)\n",
		New: "	if !broken.Is(\"waiters are unregistered but not woken\") {\n		wk.gen.Add(1)\n		wk.mem.Wake(wk.gen)\n	}\n",
	},
	{
		Name: "data is written after it is published", Property: "P2", File: "collectives/publish.go",
		Old: "		sp.fillChunk(o, s, k)\n		o.published++\n",
		New: "		if !broken.Is(\"data is written after it is published\") {\n			sp.fillChunk(o, s, k)\n		}\n		o.published++\n",
	},
	{
		Name: "data is written after it is published", Property: "P2", File: "collectives/publish.go",
		Old: "		s.pub.Store(w)\n",
		New: "		s.pub.Store(w)\n		if broken.Is(\"data is written after it is published\") {\n			sp.fillChunk(o, s, k)\n		}\n",
	},
	{
		Name: "a rank decides without announcing it", Property: "P1", File: "collectives/decide.go",
		Old: "	c.own.completing.Store(o.Seq)\n	v := c.cur.Load()\n",
		New: "	if !broken.Is(\"a rank decides without announcing it\") {\n		c.own.completing.Store(o.Seq)\n	}\n	v := c.cur.Load()\n",
	},
	{
		Name: "an operation is decided during a view change", Property: "P1", File: "collectives/decide.go",
		Old: "		if cl := d.closed(); cl != 0 {\n",
		New: "		if cl := d.closed(); cl != 0 && !broken.Is(\"an operation is decided during a view change\") {\n",
	},
	{
		Name: "a promise does not stop new decisions", Property: "P1", File: "collectives/comm.go",
		Old: "if n := w&^0xffff | closedFor(epoch); c.control.CompareAndSwap(w, n) {",
		New: `if n := w&^0xffff | closedFor(epoch); broken.Is("a promise does not stop new decisions") || c.control.CompareAndSwap(w, n) {`,
	},
	{
		Name: "a staging buffer stays valid while it is overwritten", Property: "P2", File: "collectives/publish.go",
		Old: "			invalidate(s.pub) //",
		New: "			if !broken.Is(\"a staging buffer stays valid while it is overwritten\") {\n				invalidate(s.pub)\n			} //",
	},
	{
		Name: "a new view wakes no waiter", Property: "P5", File: "collectives/comm.go",
		Old: "	c.inbox.prune()\n	c.Wake()\n",
		New: "	c.inbox.prune()\n	if !broken.Is(\"a new view wakes no waiter\") {\n		c.Wake()\n	}\n",
	},
	{
		Name: "a waiter sleeps without checking again", Property: "P5", File: "collectives/wait.go",
		Old: "	if check() {\n",
		New: "	if !broken.Is(\"a waiter sleeps without checking again\") && check() {\n",
	},
	{
		Name: "stamps omit the epoch", Property: "P4", File: "collectives/layout.go",
		Old: "	return (epoch&(1<<14-1))<<stampSeqLen |",
		New: "	if broken.Is(\"stamps omit the epoch\") {\n		epoch = 0\n	}\n	return (epoch&(1<<14-1))<<stampSeqLen |",
	},
}
