package fault

// boundaryGate is every member's part in an admission. It has the driver hold the caller in a Boundary, and tells the admitting
// leader when the caller is there with all of its operations complete.
//
// The acceptor promises a ballot with joiners only while the caller waits in that ballot's Boundary. Once it has promised any
// ballot, only the next view ends the hold, because that ballot may still admit the joiners.
type boundaryGate struct {
	*env
	log      *viewLog
	acceptor *acceptor

	entered uint64 // how many Boundaries the caller has entered
	hold    *hold  // nil: the caller is not held
}

// hold is one leader's request to hold the caller.
type hold struct {
	leader  ID
	token   uint64 // identifies the admission among those of its leader
	ranks   Set    // the ranks that the joiners ask for
	heardAt Time   // when the leader's last message arrived

	counted  bool   // the driver has reported the caller's Boundary count since the hold began, so that count cannot rise unnoticed
	boundary uint64 // the Boundary of the admission; 0: not chosen yet, and the caller stops in the next one
	quiet    *Quiet // the driver's last report that the caller is waiting, or nil
	ready    bool   // the leader has been told that the caller waits in the chosen Boundary
}

func (h *hold) belongsTo(leader ID, token uint64) bool {
	return h != nil && h.leader == leader && h.token == token
}

// onHoldRequest stops the caller in its next Boundary, and tells the leader how many it has entered.
func (g *boundaryGate) onHoldRequest(from ID, x holdRequest) {
	if g.acceptor.hasPromised() {
		return // a pending view change takes precedence over an admission
	}
	if !g.hold.belongsTo(from, x.Token) {
		g.hold = &hold{leader: from, token: x.Token, ranks: x.In}
		g.emit(Hold{0, x.In})
	}
	g.hold.heardAt = g.now
	if g.hold.counted { // if the count is not final yet, onEntered sends it later
		g.send(from, boundaryCount{g.header(), x.Token, g.entered, false})
	}
}

func (g *boundaryGate) onEntered(count uint64) {
	h := g.hold
	if count <= g.entered && (h == nil || h.counted) {
		return
	}
	g.entered = max(g.entered, count)
	if h != nil {
		h.counted = true
		g.send(h.leader, boundaryCount{g.header(), h.token, g.entered, false})
	}
}

// onBusy has the leader choose a later Boundary.
func (g *boundaryGate) onBusy(count uint64) {
	if h := g.hold; h != nil && h.boundary != 0 {
		g.send(h.leader, boundaryCount{g.header(), h.token, count, true})
	}
}

// onHoldAt lets the caller run up to the Boundary that the leader has chosen.
func (g *boundaryGate) onHoldAt(from ID, x holdAt) {
	h := g.hold
	if !h.belongsTo(from, x.Token) {
		if !g.acceptor.hasPromised() {
			g.send(from, holdRefused{g.header(), x.Token, nil})
		}
		return
	}
	h.heardAt = g.now
	if h.boundary != x.At {
		h.boundary, h.ready = x.At, false
		g.emit(Hold{x.At, h.ranks})
	}
	g.reportIfReady()
}

func (g *boundaryGate) onQuiet(e Quiet) {
	h := g.hold
	if h == nil {
		return
	}
	h.ready = false
	if e.Count != 0 {
		h.quiet = &e
		g.reportIfReady()
	} else if h.quiet != nil {
		h.quiet.Count = 0 // the caller has left the Boundary; keep its attached state, which is needed if the admission has been promised already
	}
}

func (g *boundaryGate) reportIfReady() {
	if h := g.hold; h.boundary != 0 && h.quiet != nil && h.quiet.Count == h.boundary {
		h.ready = true
		g.send(h.leader, holdReady{g.header(), h.token, h.boundary})
	}
}

// refuses reports whether the acceptor must not promise a ballot because of its joiners, and if so tells the proposer.
//
// A joiner is refused if this member knows that it was a member before, because the members have closed their links to it. Such a process
// may still be asking because it missed both its admission and its eviction. The leader may have joined too late to know of either.
func (g *boundaryGate) refuses(from ID, x *prepare) bool {
	var evicted []Nonce
	for _, p := range x.Joiners {
		if g.log.evictionOf(p.Nonce) != nil {
			evicted = append(evicted, p.Nonce)
		}
	}
	waiting := g.hold.belongsTo(from, x.Token) && g.hold.boundary == x.At && g.hold.ready
	if len(x.Joiners) == 0 || waiting && len(evicted) == 0 {
		return false
	}
	g.send(from, holdRefused{g.header(), x.Token, evicted})
	return true
}

func (g *boundaryGate) onRelease(from ID, x holdRelease) {
	if g.hold.belongsTo(from, x.Token) && !g.acceptor.hasPromised() {
		g.release()
	}
}

func (g *boundaryGate) release() {
	g.hold = nil
	g.emit(Release{})
}

// due returns the time at which a hold expires without another message from its leader, or 0.
func (g *boundaryGate) due() Time {
	if g.hold == nil || g.acceptor.hasPromised() {
		return 0
	}
	return g.hold.heardAt + 2*g.cfg.HeartbeatLimit
}

func (g *boundaryGate) expire() {
	if at := g.due(); at != 0 && g.now >= at {
		g.note("rank %d, which coordinates a join, is silent: continuing without the join", g.hold.leader.Slot)
		g.release()
	}
}

// attachedState returns the state that the caller has attached for the joiners of a value, or nil.
func (g *boundaryGate) attachedState(v *Value) []byte {
	if v.At == 0 || g.hold == nil || g.hold.quiet == nil {
		return nil
	}
	return g.hold.quiet.Attach
}

// newEpoch ends the hold. After an admission, the Install effect has released the caller already.
func (g *boundaryGate) newEpoch(v *Value) {
	if g.hold != nil && v.At == 0 {
		g.release()
	}
	g.hold = nil
}
