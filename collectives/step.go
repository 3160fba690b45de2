package collectives

// Start begins operation seq of version v, the last that the caller has taken notice of: if it is over, the operation
// moves on before anything of it is published.
func (c *Comm) Start(o *Op, seq uint64, v *Version) error {
	if err := o.check(c.size, c.cfg.Rank); err != nil {
		return err
	}
	if err := c.paths.admit(o, v); err != nil {
		return err
	}
	if o.path != nil { // it is used again without End
		o.path.leave(o, false)
	}
	o.Seq, o.stagingIndex = seq, c.stagingIndex(seq, o.Phase)
	c.attempt(o, v)
	return c.paths.reserve(o)
}

// Restart moves an operation to the version after its own, from the beginning.
func (c *Comm) Restart(o *Op) {
	if o.path != nil {
		o.path.leave(o, false)
		c.copier.rollBack(o)
	}
	c.attempt(o, o.Ver.next.Load())
}

// attempt puts an operation at its beginning in a version.
func (c *Comm) attempt(o *Op, v *Version) {
	// What we were about to complete in a version that ended before it, we shall not.
	if n := max(v.From, c.own.done.Load()); o.Ver != v && c.own.completing.Load() > n && o.Seq > n {
		c.own.completing.Store(n)
	}
	o.reset(v, c.cfg.Rank)
	o.path = c.paths.choose(o)
	o.path.enter(o)
}

// Step takes an operation as far as it goes without waiting. Operations complete in order: only the head, whose
// predecessors are all complete, goes beyond its publication.
func (c *Comm) Step(o *Op, head bool) Status {
	if c.framed != nil {
		c.framed.flush()
	}
	v, path := o.Ver, o.path
	cut, agreed := v.cut()
	if v.Fail != "" || agreed && o.Seq > cut {
		return Moved
	}
	if o.published == 0 && !c.reusable(o) {
		c.entered.Store(stampOf(v.Epoch, o.Seq))
		if head && len(v.remotes) > 0 { // they may stand here too, until they hear of us
			c.Tell()
		}
		return Blocked
	}
	st, ready := path.advance(o, head, agreed)
	switch {
	case !ready:
		return st
	case o.Provisional:
		if c.framed != nil && !o.pulled && !agreed && !c.mayLeave(o) {
			return st
		}
		return path.complete(o, st)
	case o.decided:
	case !agreed && !c.heldByAll(o):
		return path.awaitHop(o, st)
	case !c.decide(o):
		return st
	}
	o.decided = true
	if (o.Kind == Broadcast || o.Kind == Scatter) && o.rootless() {
		// Decided like any other: of two ranks neither fails with this while the other learns of a loss.
		o.Err = &ErrSourceLost{o.Kind, o.Root, v.Epoch}
		c.finish(o)
		return Failed
	}
	st = path.complete(o, st)
	if st == Done {
		c.finish(o)
	}
	return st
}

// reusable says that every member has completed what the operation's slot held before.
func (c *Comm) reusable(o *Op) bool {
	d := uint64(c.cfg.Shape.Depth)
	if o.Seq <= d || o.Phase > 0 {
		return true
	}
	before := o.Seq - d
	for _, p := range o.Ver.locals {
		if a, _ := c.bind(p); a == nil || a.done.Load() < before {
			return false
		}
	}
	for _, p := range o.Ver.remotes {
		if p.done.Load() < before {
			return false
		}
	}
	return true
}

// Quiet says that nobody waits for this rank any more in the operation, until the next one.
func (c *Comm) Quiet(o *Op) bool {
	return o.single && o.published > 0 && len(o.Ver.remotes) == 0 && o.Kind != AllToAll && c.paths.staging.allSingle(o)
}
