package mesh

// Backlog returns the number of bytes that the peer has not acknowledged, and the sequence number of the last acknowledged frame.
func (p *Peer) Backlog() (bytes int, acked uint64) { return p.base.Backlog() }
