package fault

// onCommit learns what was decided.
func (m *Machine) onCommit(r Received, v Value) {
	switch {
	case v.Epoch == m.view.Epoch+1:
		m.install(&v)
	case v.Epoch > m.view.Epoch+1:
		m.log.onGap(r.From, v.Epoch)
	}
}

// install goes on to the next view.
func (m *Machine) install(v *Value) {
	if v == nil {
		return
	}
	old := m.view
	h, lost, joined := newViewChange(old, *v)
	if g := m.growth.hold; g != nil && v.At != 0 && g.quiet != nil {
		h.attach = g.quiet.Attach
	}
	m.setView(View{Epoch: v.Epoch, Size: v.Size, Capacity: old.Capacity, Members: h.members, Incs: incsOf(old.Incs, h.members)})
	m.log.append(h)

	if m.member(m.self) == nil {
		m.onOwnEviction(v)
		return
	}
	m.groups.install(&h)
	m.emit(Install{View: m.view, Cuts: v.Cuts, Lost: lost, Causes: m.acceptor.causesOf(lost), Joined: joined, At: v.At, Why: v.Why})
	m.acceptor.reopenUncut(v)
	if m.growth.hold != nil && v.At == 0 {
		m.emit(Release{})
	}
	m.newEpoch()
	m.log.welcomeJoiners(joined)
	for _, r := range m.log.takeEarly() {
		if m.over {
			return
		}
		m.receive(r)
	}
}

// newEpoch forgets what concerned only the old view.
func (m *Machine) newEpoch() {
	m.acceptor.newEpoch()
	m.proposer.newEpoch()
	m.quorum.newEpoch()
	m.judge.newEpoch()
	m.detector.newEpoch(ranksOf(m.log.changes[len(m.log.changes)-1].value.New))
	m.reporter.newEpoch()
	m.tracer.newEpoch()
	m.growth.hold, m.growth.run = nil, nil
	if m.log.changes[len(m.log.changes)-1].value.At != 0 {
		m.growth.patience = 0
		m.growth.joiners = nil // they are not linked to who came in: they link, and ask again
	}
}
