package host

// Event is one result of Epoll.Wait: the token that was passed to Add, and the conditions that hold.
type Event struct {
	Token uint64
	Ready Ready
}

// Ready is a set of conditions of a descriptor.
type Ready uint32

const (
	// ReadyIn means that there is something to read or to accept.
	ReadyIn Ready = 0x1
	// ReadyOut means that there is room to write.
	ReadyOut Ready = 0x4
	// ReadyErr means that the descriptor has an error. It is always reported.
	ReadyErr Ready = 0x8
	// ReadyHup means that both directions are closed. It is always reported.
	ReadyHup Ready = 0x10
	// ReadyPeerClosed means that the peer will send no more.
	ReadyPeerClosed Ready = 0x2000
	// ReadyEdge requests edge-triggered events: one for each change, instead of one in every Wait.
	ReadyEdge Ready = 0x80000000
)
