package rdma

// Messenger is an Adapter that can send messages into buffers that the receiver has posted. The libibverbs adapters implement it, and EFA
// does not.
type Messenger interface {
	Adapter
	// OpenMessages returns a new queue in its own protection domain. Peers can neither read nor write memory through it.
	OpenMessages() (MessageQueue, error)
}

// MaxMessageConns is how many open connections a MessageQueue may have.
const MaxMessageConns = 64

// MessageQueue is one completion queue for many connections, so that one call polls them all. Poll, Arm and Acknowledge are for one
// goroutine at a time. They neither block nor allocate.
type MessageQueue interface {
	// NewConn returns a connection that is not connected yet, with all its receive buffers posted. Its events carry id, and Poll may still
	// return some after the connection is closed. NewConn fails if the port is down.
	NewConn(id uint32) (MessageConn, error)
	// Poll stores events and returns their number. The sends of a connection are reported in order, and so are its receives. An error means
	// that all connections have failed.
	Poll(events []MessageEvent) (int, error)
	// Arm makes Fd become readable at the next new event. Events that are already queued do not trigger it, so a Poll must follow.
	Arm() error
	// Acknowledge resets Fd, and reports whether it was readable. If so, the queue is not armed any more.
	Acknowledge() bool
	// Fd returns the descriptor to wait on.
	Fd() int
	// Close is called after all connections are closed.
	Close()
}

// MessageEvent is one of three things: a message has arrived, sends are complete, or a connection has failed.
type MessageEvent struct {
	Conn     uint32
	Received int // the length of a message that has arrived in the oldest posted receive buffer
	Sent     int // messages that the other end's adapter has acknowledged, and whose buffers are free
	Err      error
}

// MessageConn is one end of a reliable connection that carries messages. It owns a ring of send buffers and a ring of receive
// buffers, and uses each in order from index 0 on. Its methods are for one goroutine at a time, and none is called after Close.
type MessageConn interface {
	// Address and Connect work as in Conn.
	Address() []byte
	Connect(address []byte) error
	// Buffers returns the two rings. All buffers have the same size and both rings the same length, here and at the other end.
	Buffers() (send, receive [][]byte)
	// Send sends one message from each of the next send buffers, with the given lengths, which must be at least 1. The caller must know
	// that the other end has posted a receive buffer for each message.
	Send(lengths []uint32) error
	// Repost posts the n oldest receive buffers again.
	Repost(n int) error
	// Close destroys this end. Messages that are under way may be lost.
	Close()
}
