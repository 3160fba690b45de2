package collectives

import "github.com/serry-project/serry/internal/base/faultpoint"

// Start begins operation seq in version v, the last version that the caller has seen. If v was cut before seq, Step returns Moved without
// publishing anything.
func (c *Comm) Start(o *Op, seq uint64, v *Version) error {
	if err := o.check(c.size, c.cfg.Rank); err != nil {
		return err
	}
	if err := c.paths.admit(o, v); err != nil {
		return err
	}
	if o.path != nil { // the caller reuses the Op without having called End
		o.path.leave(o, false)
	}
	o.Seq, o.stagingIndex = seq, c.stagingIndex(seq, o.Phase)
	c.attempt(o, v)
	return c.paths.reserve(o)
}

// Restart begins the operation again in the next version, after Step has returned Moved.
func (c *Comm) Restart(o *Op) {
	if o.path != nil {
		o.path.leave(o, false)
		c.copier.rollBack(o)
	}
	c.attempt(o, o.Ver.next.Load())
}

// attempt resets the operation for version v, and chooses its path.
func (c *Comm) attempt(o *Op, v *Version) {
	// This rank may have announced that it was completing an operation that the cut has undone. Withdraw that.
	if n := max(v.From, c.own.done.Load()); o.Ver != v && c.own.completing.Load() > n && o.Seq > n {
		c.own.completing.Store(n)
	}
	o.reset(v, c.cfg.Rank)
	o.path = c.paths.choose(o)
	o.path.enter(o)
}

// Step advances an operation as far as it can without waiting. head must be true only if all earlier operations have completed. Any other
// operation only publishes its contribution, so operations complete in order.
func (c *Comm) Step(o *Op, head bool) Status { return c.step(o, head, true) }

// Serve advances an Exchange until the peers need nothing more from this rank. It neither decides the exchange
// nor calls Take, so it never returns Done. All earlier operations must be complete or Served.
func (c *Comm) Serve(o *Op) Status {
	if o.served {
		return Blocked
	}
	return c.step(o, true, false)
}

func (c *Comm) step(o *Op, head, completes bool) Status {
	st := c.advance(o, head, completes)
	if st == Blocked && o.Ver.hosts != nil && (head || o.published == 0) {
		c.askIfSlow(o)
	}
	return st
}

func (c *Comm) advance(o *Op, head, completes bool) Status {
	v, path := o.Ver, o.path
	cut, ended := v.cut()
	if v.Fail != "" || ended && o.Seq > cut {
		return Moved
	}
	belowCut := ended // a view change has decided the operation already
	if o.published == 0 && !c.reusable(o) {
		c.entered.Store(stampOf(v.Epoch, o.Seq))
		// Remote members may be waiting for their staging buffers too, and need to know this rank's progress. The caller of an
		// exchange waits even if that is not the head, and a host's acknowledgement would not wake it.
		awaited := head || o.Kind == Exchange && v.hosts != nil
		if awaited && len(v.remotes) > 0 {
			c.Tell()
		}
		return Blocked
	}
	if faultpoint.Enabled && o.published == 0 {
		c.paths.staging.poison.take(&c.common, o)
	}
	st, ready := path.advance(o, head, belowCut)
	switch {
	case !ready:
		return st
	case !completes:
		o.served = belowCut || c.heldByAll(o) || o.held > len(v.remotes)
		return path.awaitHop(o, st)
	case o.Provisional:
		return path.complete(o, st)
	case o.decided:
	case !belowCut && !c.heldByAll(o):
		return path.awaitHop(o, st)
	case !c.decide(o):
		return st
	}
	o.decided = true
	if (o.Kind == Broadcast || o.Kind == Scatter) && o.rootless() {
		// This failure is decided like a result, so that one rank cannot return it while another reports a lost rank.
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

// reusable reports whether every member has completed the previous operation that used this staging buffer.
func (c *Comm) reusable(o *Op) bool { return o.Phase > 0 || c.Reusable(o.Seq, o.Ver) }

// Reusable reports whether operation seq could be published in version v without waiting for its staging buffer.
func (c *Comm) Reusable(seq uint64, v *Version) bool {
	d := uint64(c.cfg.Shape.Depth)
	if seq <= d {
		return true
	}
	before := seq - d
	for _, p := range v.locals {
		if a, _ := c.bind(p); a == nil || a.done.Load() < before {
			return false
		}
	}
	for _, p := range v.remotes {
		if p.done.Load() < before {
			c.hostAcks.read(v)
		}
		if p.done.Load() < before {
			return false
		}
	}
	return true
}

// Quiet reports whether the peers can complete the operation even if this rank does not call Step again.
func (c *Comm) Quiet(o *Op) bool {
	return o.single && o.published > 0 && len(o.Ver.remotes) == 0 && o.Kind != AllToAll && c.paths.staging.allSingle(o)
}
