package collectives

// Locked reports whether a lock of the Comm is held. The simulator uses it to detect a thread that it has paused inside a critical section,
// which would block the other threads of that process.
func (c *Comm) Locked() bool {
	if !c.inbox.mu.TryLock() {
		return true
	}
	c.inbox.mu.Unlock()
	return c.Blocks().Locked()
}

// Locked reports whether the Arena's lock is held. See Comm.Locked.
func (a *Arena) Locked() bool {
	if !a.mu.TryLock() {
		return true
	}
	a.mu.Unlock()
	return false
}
