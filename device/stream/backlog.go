package stream

// Backlog returns the number of bytes that the peer has not acknowledged, and the sequence number of the last frame that it has
// acknowledged.
func (l *Link) Backlog() (bytes int, acked uint64) {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	return l.q.retained, l.peerHas.Load()
}
