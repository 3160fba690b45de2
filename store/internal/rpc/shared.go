package rpc

import (
	"net"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// sharedMessage is the master's first message after the handshake on a Unix socket. It carries the descriptor of the memory that the two
// sides share, unless the master could not create any.
const sharedMessage = peernet.FirstCustomMessage

func offerMemory(s *peernet.Stream, size int) (*host.Segment, error) {
	if _, ok := s.Conn.(*net.UnixConn); !ok {
		return nil, nil
	}
	shared, err := host.CreateShared("serry-store", size)
	if err != nil {
		return nil, s.Send(sharedMessage, nil)
	}
	if err := s.Send(sharedMessage, nil, shared.FD()); err != nil {
		_ = shared.Close()
		return nil, err
	}
	return shared, nil
}

// acceptMemory maps the memory that the master has offered, or returns nil if it offered none. A failure to map it is an error, because the
// master may rely on that memory.
func acceptMemory(s *peernet.Stream, size int) (*host.Segment, error) {
	if _, ok := s.Conn.(*net.UnixConn); !ok {
		return nil, nil
	}
	s.Within(peernet.HandshakeTime)
	_, fds, err := s.ReceiveFiles(sharedMessage)
	_ = s.Conn.SetDeadline(time.Time{})
	if len(fds) == 0 {
		return nil, err
	}
	for _, fd := range fds[1:] {
		_ = unix.Close(fd)
	}
	return host.OpenSegment(fds[0], size, true)
}
