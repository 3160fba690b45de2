package owner

// Hang makes every read, write and sync of a disk wait until resume is called.
func (s *Segment) Hang() (resume func()) {
	s.access.Lock()
	return s.access.Unlock
}

// StallReport makes the report of a memory segment wait until resume is called.
func (s *Segment) StallReport() (resume func()) {
	s.pieces.mu.Lock()
	return s.pieces.mu.Unlock
}

// StallMount keeps a segment's tier from offering it to a master until resume is called.
func (s *Segment) StallMount() (resume func()) {
	s.tier.mu.Lock()
	return s.tier.mu.Unlock
}

// Attached reports whether a segment's tier has a connection to a master.
func (s *Segment) Attached() bool { return s.tier.attached.Load() != nil }

// Accepted reports whether a master that still runs has accepted a segment of this one's tier.
func (s *Segment) Accepted() bool { return s.tier.acceptedBy.Load().Context().Err() == nil }

// Dir returns the path of a disk.
func (s *Segment) Dir() string { return s.dir }
