package kvevents

import (
	"context"
	"fmt"
	"net"
	"time"

	"github.com/go-zeromq/zmq4"
	"github.com/go-zeromq/zmq4/security/null"
)

const (
	// timeout bounds a connection's handshake, and the wait for each message of a replay.
	timeout = 5 * time.Second

	maxFrame  = 64 << 20
	maxFrames = 8 // frames per message
)

// socket is one ZeroMQ connection. The library's sockets would hide a reconnection, after which events are missing.
type socket struct {
	*zmq4.Conn
	tcp  net.Conn
	stop func() bool
}

// dial connects to a ZeroMQ peer. The socket is closed when ctx ends.
func dial(ctx context.Context, address string, kind zmq4.SocketType) (*socket, error) {
	tcp, err := (&net.Dialer{Timeout: timeout}).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return open(ctx, tcp, kind)
}

// open performs the ZeroMQ handshake on a connection, and closes the connection if that fails.
func open(ctx context.Context, tcp net.Conn, kind zmq4.SocketType) (*socket, error) {
	s := &socket{tcp: tcp, stop: context.AfterFunc(ctx, func() { _ = tcp.Close() })}
	_ = tcp.SetDeadline(time.Now().Add(timeout))
	if err := s.handshake(kind); err != nil {
		s.close()
		return nil, err
	}
	return s, tcp.SetDeadline(time.Time{})
}

// subscribe connects to a publisher, and asks for all topics.
func subscribe(ctx context.Context, address string) (*socket, error) {
	s, err := dial(ctx, address, zmq4.Sub)
	if err != nil {
		return nil, err
	}
	if err := s.SendMsg(zmq4.NewMsg([]byte{1})); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// message returns the next message that is not a command.
func (s *socket) message() (zmq4.Msg, error) {
	m, err := s.RecvMsg()
	for err == nil && m.Type == zmq4.CmdMsg {
		m, err = s.RecvMsg()
	}
	return m, err
}

func (s *socket) handshake(kind zmq4.SocketType) (err error) {
	defer func() { // the library trusts the lengths in a peer's metadata, and panics on bad ones
		if r := recover(); r != nil {
			err = fmt.Errorf("malformed ZeroMQ handshake: %v", r)
		}
	}()
	s.Conn, err = zmq4.Open(&limitedConn{Conn: s.tcp, body: greetingBytes}, null.Security(), kind, nil, false, nil)
	return err
}

func (s *socket) close() {
	s.stop()
	_ = s.tcp.Close()
}

const (
	greetingBytes = 64
	moreFlag      = 1
	longFlag      = 2
)

// limitedConn refuses a frame that is too long, before the library allocates the length that its header claims.
type limitedConn struct {
	net.Conn
	body   uint64 // bytes until the next header
	digits int    // bytes of the current header's length field that are still to come
	length uint64
	frames int
}

func (c *limitedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	for rest := p[:n]; len(rest) > 0; {
		if c.body > 0 {
			skip := min(c.body, uint64(len(rest)))
			c.body, rest = c.body-skip, rest[skip:]
			continue
		}
		c.header(rest[0])
		if c.length > maxFrame || c.frames > maxFrames {
			return 0, fmt.Errorf("a ZeroMQ message has more than %d frames, or one of more than %d MiB", maxFrames, maxFrame>>20)
		}
		rest = rest[1:]
	}
	return n, err
}

func (c *limitedConn) header(b byte) {
	if c.digits > 0 {
		c.length = c.length<<8 | uint64(b)
		c.digits--
		if c.digits == 0 {
			c.body = c.length
		}
		return
	}
	c.digits, c.length, c.frames = 1, 0, c.frames+1
	if b&longFlag != 0 {
		c.digits = 8
	}
	if b&moreFlag == 0 {
		c.frames = 0
	}
}
