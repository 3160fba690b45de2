package fault

// waited says that a member has owed us a promise for HeartbeatLimit, counted from when data last moved on its link.
func (m *Machine) waited(slot int) bool {
	since, ok := m.unanswered[slot]
	since = max(since, min(m.detector.carried[slot], since+maxExtensions*m.cfg.HeartbeatLimit))
	return ok && m.now-since >= m.cfg.HeartbeatLimit
}
