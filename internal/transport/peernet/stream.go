package peernet

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
)

// Every handshake message has a header of 16 bytes:
//
//	0 "serry\r\n\n"   8 major   9 minor   10 type   11 0   12 length of the body (4)
//
// Either side may send a refusal, which is a Reason and a text, instead of any message.
const (
	headBytes = 16
	magic     = "serry\r\n\n" // the line ends make a line-based server answer
	maxBody   = 16 << 10

	versionMajor = 2
	versionMinor = 0

	msgHello  = 1
	msgProof  = 2
	msgRefuse = 5

	// FirstCustomMessage and the types above it are defined by the owner of a channel.
	FirstCustomMessage = 16
)

// Kind says what a stream is for. The owner of a channel defines the kinds from 1 to 127.
type Kind uint8

const (
	kindCalls Kind = 128
	kindRMA   Kind = 129
)

// Stream is a connection on which both sides have proved that they know the channel's key. Its owner may continue the handshake with Send
// and Receive, which never read beyond their message. Conn still has the handshake's deadline.
type Stream struct {
	Conn net.Conn
	Kind Kind
	Peer Address  // the address of the other side's channel
	Info []byte   // the other side's ChannelConfig.Info
	ID   [32]byte // random, and the same on both sides

	ctx    context.Context // once it is done, Within no longer extends the deadline
	name   string          // the name that the other side claims
	proved bool
}

func newStream(ctx context.Context, c net.Conn) *Stream { return &Stream{ctx: ctx, Conn: c} }

// Within sets the deadline of Conn to d from now, or to the past if the channel is closed.
func (s *Stream) Within(d time.Duration) {
	_ = s.Conn.SetDeadline(time.Now().Add(d))
	if s.ctx.Err() != nil {
		expire(s.Conn)
	}
}

func expire(c net.Conn) { _ = c.SetDeadline(time.Unix(1, 0)) }

// String names the other side in errors.
func (s *Stream) String() string {
	at := s.Conn.RemoteAddr().String()
	if s.name == "" || s.name == at {
		return at
	}
	return fmt.Sprintf("%s (%s)", s.name, at)
}

func message(typ uint8, body []byte) []byte {
	b := make([]byte, headBytes, headBytes+len(body))
	copy(b, magic)
	b[8], b[9], b[10] = versionMajor, versionMinor, typ
	binary.LittleEndian.PutUint32(b[12:], uint32(len(body)))
	return append(b, body...)
}

// Send writes a message of at most 16 KiB. Over a Unix socket it can also pass descriptors, which the caller still owns.
func (s *Stream) Send(typ uint8, body []byte, fds ...int) (err error) {
	b := message(typ, body)
	if len(fds) > 0 {
		b, err = s.sendFiles(b, fds)
	}
	if err == nil && len(b) > 0 {
		_, err = s.Conn.Write(b)
	}
	if err == nil {
		return nil
	}
	// The other side may have sent a refusal before it closed the connection, which is the better error.
	if _, rerr := s.Receive(msgRefuse); final(rerr) || rerr == errHungUp {
		return rerr
	}
	return err
}

func (s *Stream) rawUnix() (syscall.RawConn, error) {
	c, ok := s.Conn.(*net.UnixConn)
	if !ok {
		return nil, errors.New("descriptors can be passed only over a Unix socket")
	}
	return c.SyscallConn()
}

// sendFiles writes the descriptors with the start of b, and returns the rest.
func (s *Stream) sendFiles(b []byte, fds []int) (rest []byte, err error) {
	rc, err := s.rawUnix()
	if err != nil {
		return nil, err
	}
	var n int
	if werr := rc.Write(func(fd uintptr) bool {
		n, err = host.SendFds(int(fd), b, fds...)
		return !errors.Is(err, unix.EAGAIN)
	}); werr != nil {
		return nil, werr
	}
	return b[n:], err
}

// Receive reads a message of the given type. The error is a *Refusal if the other side sent one instead.
func (s *Stream) Receive(typ uint8) ([]byte, error) {
	var head [headBytes]byte
	n, err := io.ReadFull(s.Conn, head[:])
	return s.receiveBody(typ, head[:n], err)
}

// ReceiveFiles is like Receive for a message with descriptors. The caller owns them, and gets none if there is an error.
func (s *Stream) ReceiveFiles(typ uint8) (body []byte, fds []int, err error) {
	rc, err := s.rawUnix()
	if err != nil {
		return nil, nil, err
	}
	var head [headBytes]byte
	n := 0
	for n < len(head) && err == nil {
		if rerr := rc.Read(func(fd uintptr) bool {
			k, got, e := host.RecvFds(int(fd), head[n:])
			n, fds, err = n+k, append(fds, got...), e
			return !errors.Is(err, unix.EAGAIN)
		}); rerr != nil {
			err = rerr
		}
	}
	if body, err = s.receiveBody(typ, head[:n], err); err != nil {
		for _, fd := range fds {
			_ = unix.Close(fd)
		}
		return nil, nil, err
	}
	return body, fds, nil
}

// receiveBody checks a message's header and reads its body. err is the error from reading the header.
func (s *Stream) receiveBody(typ uint8, head []byte, err error) ([]byte, error) {
	switch n := min(len(head), len(magic)); {
	case string(head[:n]) != magic[:n]:
		return nil, refusal(Foreign, "%s is not a serry process: it sent %q", s.Conn.RemoteAddr(), head)
	case n == 0 && hungUp(err):
		return nil, errHungUp
	case tlsAlert(err): // in TLS 1.3 a client learns only now that its certificate was rejected
		return nil, explainTLS(s.Conn, err)
	case err != nil:
		return nil, err
	}
	size := binary.LittleEndian.Uint32(head[12:])
	if head[8] != versionMajor || head[9] != versionMinor {
		// Drain the body, or closing would reset the connection before our refusal arrives.
		_, _ = io.CopyN(io.Discard, s.Conn, int64(min(size, maxBody)))
		return nil, refusal(Mismatch, "%s uses protocol version %d.%d, this process uses %d.%d: use the same serry version in both",
			s, head[8], head[9], versionMajor, versionMinor)
	}
	if size > maxBody {
		return nil, fmt.Errorf("%s sent a handshake message of %d bytes: the limit is %d", s, size, maxBody)
	}
	body := make([]byte, size)
	if _, err := io.ReadFull(s.Conn, body); err != nil {
		return nil, err
	}
	if head[10] == msgRefuse && size > 0 {
		return nil, &Refusal{Reason: Reason(body[0]), Text: fmt.Sprintf("%s refused the connection: %s", s, body[1:]), Said: string(body[1:]), Proved: s.proved}
	}
	if head[10] != typ {
		return nil, fmt.Errorf("%s sent handshake message %d, want %d", s, head[10], typ)
	}
	return body, nil
}

// HungUp reports whether a handshake has failed because the other side closed the connection without a refusal.
func HungUp(err error) bool { return err == errHungUp || hungUp(err) }

func hungUp(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// Refuse tries to send err to the other side as the reason for ending the handshake, and returns err. A *Refusal keeps its Reason.
func (s *Stream) Refuse(err error) error {
	reason, text := Declined, err.Error()
	if r, ok := errors.AsType[*Refusal](err); ok {
		reason = r.Reason
	}
	_, _ = s.Conn.Write(message(msgRefuse, append([]byte{byte(reason)}, text[:min(len(text), 512)]...)))
	return err
}
