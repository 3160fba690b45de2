package mutate

import "slices"

// All is every mutation that there is.
func All() []Mutation { return slices.Concat(Collectives, Machine, Paxos, Mended, GPU) }

// Collectives breaks the protocol on shared words.
var Collectives = []Mutation{
	{
		// Arrival is the count of those who have published, not what each says in its own sealed word.
		Name: "counter instead of seals", Property: "P2", File: "collectives/publish.go",
		Old: "		faultpoint.Hit(faultpoint.WakeBefore)\n		sp.waker.wakeWaiters()\n",
		New: `		faultpoint.Hit(faultpoint.WakeBefore)
		if n := sp.counter(); broken.Is("counter instead of seals") {
			for v := n.Load(); !n.CompareAndSwap(v, v+1); v = n.Load() {
			}
		}
		sp.waker.wakeWaiters()
`,
	},
	{
		Name: "counter instead of seals", Property: "P2", File: "collectives/common.go",
		Old: "			if w>>stampShift != stamp {\n				return Blocked\n			}\n			if le.Uint64",
		New: `			if n := c.counter(); broken.Is("counter instead of seals") {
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
		Name: "counter instead of seals", Property: "P2", File: "collectives/common.go",
		Old: "func (c *common) stampsValid(o *Op) bool {\n",
		New: "func (c *common) counter() Word { return c.mem.Word64(c.cfg.Words, c.controlOffset+448) }\n\nfunc (c *common) stampsValid(o *Op) bool {\n	if broken.Is(\"counter instead of seals\") {\n		return true\n	}\n",
	},
	{
		Name: "no re-check before return", Property: "P4", File: "collectives/staging.go",
		Old: "	if !sp.stampsValid(o) {\n		return Blocked // evicted",
		New: "	if !broken.Is(\"no re-check before return\") && !sp.stampsValid(o) {\n		return Blocked // evicted",
	},
	{
		Name: "slot reused too early", Property: "P2", File: "collectives/step.go",
		Old: "if o.published == 0 && !c.reusable(o) {",
		New: `if o.published == 0 && !broken.Is("slot reused too early") && !c.reusable(o) {`,
	},
	{
		Name: "wake lost after the swap", Property: "P5", File: "collectives/wait.go",
		Old: "	wk.gen.Add(1)\n	wk.mem.Wake(wk.gen)\n",
		New: "	if !broken.Is(\"wake lost after the swap\") {\n		wk.gen.Add(1)\n		wk.mem.Wake(wk.gen)\n	}\n",
	},
	{
		Name: "late plain store", Property: "P2", File: "collectives/publish.go",
		Old: "		sp.fillChunk(o, s, k)\n		o.published++\n",
		New: "		if !broken.Is(\"late plain store\") {\n			sp.fillChunk(o, s, k)\n		}\n		o.published++\n",
	},
	{
		Name: "late plain store", Property: "P2", File: "collectives/publish.go",
		Old: "		s.pub.Store(w)\n",
		New: "		s.pub.Store(w)\n		if broken.Is(\"late plain store\") {\n			sp.fillChunk(o, s, k)\n		}\n",
	},
	{
		Name: "nothing said before deciding", Property: "P1", File: "collectives/decide.go",
		Old: "	c.own.completing.Store(o.Seq)\n	v := c.cur.Load()\n",
		New: "	if !broken.Is(\"nothing said before deciding\") {\n		c.own.completing.Store(o.Seq)\n	}\n	v := c.cur.Load()\n",
	},
	{
		Name: "a closed word decides", Property: "P1", File: "collectives/decide.go",
		Old: "		if cl := d.closed(); cl != 0 {\n",
		New: "		if cl := d.closed(); cl != 0 && !broken.Is(\"a closed word decides\") {\n",
	},
	{
		Name: "a promise does not close", Property: "P1", File: "collectives/comm.go",
		Old: "if n := w&^0xffff | closedFor(epoch); c.control.CompareAndSwap(w, n) {",
		New: `if n := w&^0xffff | closedFor(epoch); broken.Is("a promise does not close") || c.control.CompareAndSwap(w, n) {`,
	},
	{
		Name: "the seal stays while the slot is overwritten", Property: "P2", File: "collectives/publish.go",
		Old: "			invalidate(s.pub) //",
		New: "			if !broken.Is(\"the seal stays while the slot is overwritten\") {\n				invalidate(s.pub)\n			} //",
	},
	{
		Name: "a new view wakes nobody", Property: "P5", File: "collectives/comm.go",
		Old: "	c.inbox.prune()\n	c.Wake()\n",
		New: "	c.inbox.prune()\n	if !broken.Is(\"a new view wakes nobody\") {\n		c.Wake()\n	}\n",
	},
	{
		Name: "no second look before sleeping", Property: "P5", File: "collectives/wait.go",
		Old: "	if check() {\n",
		New: "	if !broken.Is(\"no second look before sleeping\") && check() {\n",
	},
	{
		Name: "no version in stamps", Property: "P4", File: "collectives/layout.go",
		Old: "	return (epoch&(1<<14-1))<<stampSeqLen |",
		New: "	if broken.Is(\"no version in stamps\") {\n		epoch = 0\n	}\n	return (epoch&(1<<14-1))<<stampSeqLen |",
	},
}
