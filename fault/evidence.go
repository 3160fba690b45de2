package fault

func (m *Machine) onDied(id ID) {
	if !m.detector.onDied(id) || m.member(id) == nil || m.promised == (Ballot{}) {
		return
	}
	// Our vote now counts for one more.
	if m.accepted == m.promised {
		m.sendAccepted()
	} else if !m.closing {
		m.sendPromise()
	}
}

// waited says that a member has owed us a promise for HeartbeatLimit, counted from when data last moved on its link.
func (m *Machine) waited(slot int) bool {
	since, ok := m.unanswered[slot]
	since = max(since, min(m.detector.carried[slot], since+maxExtensions*m.cfg.HeartbeatLimit))
	return ok && m.now-since >= m.cfg.HeartbeatLimit
}
