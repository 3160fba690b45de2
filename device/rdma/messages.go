package rdma

// Messenger is an Adapter that can send messages into buffers that the receiver has posted. Those of libibverbs are; EFA is not.
type Messenger interface {
	Adapter
	// OpenMessages returns a new queue, in a protection domain of its own. Peers can neither read nor write memory through it.
	OpenMessages() (MessageQueue, error)
}

// MaxMessageConns is how many open connections a MessageQueue may have.
const MaxMessageConns = 64

// MessageQueue is one completion queue for many connections, so that one call polls them all. Poll, Arm and Acknowledge are for one
// goroutine at a time. They neither block nor allocate.
type MessageQueue interface {
	// NewConn returns a connection that is not connected yet, with all its receive buffers posted. Its events carry the id, also
	// those that Poll returns after its Close. NewConn fails if the port is down now.
	NewConn(id uint32) (MessageConn, error)
	// Poll stores events and returns their number. The sends of a connection are reported in order, and so are its receives. An
	// error is the end of all connections.
	Poll(events []MessageEvent) (int, error)
	// Arm makes Fd readable at the next new event. Earlier ones do not, so a Poll must follow.
	Arm() error
	// Acknowledge resets Fd, and reports whether it was readable. If so, the queue is not armed any more.
	Acknowledge() bool
	// Fd is a descriptor to wait on.
	Fd() int
	// Close is called after all connections are closed.
	Close()
}

// MessageEvent is one of three things: a message has arrived, sends are complete, or a connection has failed.
type MessageEvent struct {
	Conn     uint32
	Received int // bytes in the oldest receive buffer that was posted
	Sent     int // messages that the other end's adapter has acknowledged, and whose buffers are free
	Err      error
}

// MessageConn is one end of a reliable connection that carries messages. It owns a ring of send buffers and a ring of receive
// buffers, and uses each in order from index 0 on. Its methods are for one goroutine at a time, and none is called after Close.
type MessageConn interface {
	// Address and Connect are those of a Conn.
	Address() []byte
	Connect(address []byte) error
	// Buffers returns the two rings. All buffers have one size, and both rings one length, which are the same at the other end.
	Buffers() (send, receive [][]byte)
	// Send sends the first bytes of the next send buffers, at least one of each. The caller knows that the other end has posted a
	// receive buffer for each message.
	Send(lengths []uint32) error
	// Repost posts the n oldest receive buffers again.
	Repost(n int) error
	// Close destroys this end. Messages that are under way may be lost.
	Close()
}
