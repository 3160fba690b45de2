package owner

// Hang makes every read, write and sync of a disk wait until resume is called.
func (s *Segment) Hang() (resume func()) {
	s.access.Lock()
	return s.access.Unlock
}
