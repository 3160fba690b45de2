package tcpproto

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
)

// A connection to the handshake port carries one request and its answer. Both are frames:
//
//	u64 length of the rest, little endian | u8 type | JSON
const (
	typeConnection = iota // sets up RDMA
	typeSegment
	typeNotify
	typeProbe
)

// Limits of the handshake port.
const (
	MaxFrame        = 16 << 20 // Mooncake itself accepts 1 MiB by default
	MaxNotification = 128 << 10

	handshakeTimeout = 10 * time.Second
	connectTimeout   = 5 * time.Second
)

// ErrUnreachable means that no connection could be made.
var ErrUnreachable = errors.New("cannot connect")

// Notification is a message from one engine's program to another's.
type Notification struct {
	Name    string `json:"name"`
	Message string `json:"notify_msg"`
}

func writeFrame(w io.Writer, kind byte, body any) error {
	text, err := json.Marshal(body)
	if err != nil {
		return err
	}
	frame := binary.LittleEndian.AppendUint64(make([]byte, 0, len(text)+10), uint64(len(text)+2))
	_, err = w.Write(append(append(append(frame, kind), text...), '\n'))
	return err
}

// readFrame allocates as the bytes arrive, so a false length costs no memory.
func readFrame(r io.Reader) (kind byte, text []byte, err error) {
	var head [9]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return 0, nil, err
	}
	length, kind := binary.LittleEndian.Uint64(head[:]), head[8]
	if length == 0 || length > MaxFrame || kind > typeProbe {
		return 0, nil, fmt.Errorf("%w: want a frame of at most %d bytes, got %q", ErrProtocol, MaxFrame, head[:])
	}
	text, err = io.ReadAll(io.LimitReader(r, int64(length-1)))
	if err == nil && len(text) != int(length-1) {
		err = io.ErrUnexpectedEOF
	}
	return kind, text, err
}

func dial(ctx context.Context, addr string) (*net.TCPConn, error) {
	c, err := (&net.Dialer{Timeout: connectTimeout, Control: fork.Control}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnreachable, err)
	}
	return c.(*net.TCPConn), nil
}

// call sends one request to the handshake port at addr, and returns the text of the answer.
func call(ctx context.Context, addr string, kind byte, request any) ([]byte, error) {
	if _, limited := ctx.Deadline(); !limited {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, handshakeTimeout)
		defer cancel()
	}
	c, err := dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.Close() })()
	var answered byte
	var text []byte
	if err = writeFrame(c, kind, request); err == nil {
		answered, text, err = readFrame(c)
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return nil, fmt.Errorf("no answer to the handshake: %w", ctx.Err())
	case err != nil:
		return nil, fmt.Errorf("handshake: %w", err)
	case answered != kind:
		return nil, fmt.Errorf("%w: a request of type %d got an answer of type %d", ErrProtocol, kind, answered)
	}
	return text, nil
}

// ExchangeSegments sends the local segment to the handshake port at addr, and returns the peer's.
func ExchangeSegments(ctx context.Context, addr string, local Segment) (Segment, error) {
	text, err := call(ctx, addr, typeSegment, local)
	if err != nil {
		return Segment{}, err
	}
	return DecodeSegment(text)
}

// Notify delivers a notification to the handshake port at addr.
func Notify(ctx context.Context, addr string, n Notification) error {
	text, err := call(ctx, addr, typeNotify, n)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, &n); err != nil || n.Message != "success" {
		return fmt.Errorf("the peer refused the notification: %.200q", text)
	}
	return nil
}

// Probe checks that an engine answers on the handshake port at addr.
func Probe(ctx context.Context, addr string) error {
	_, err := call(ctx, addr, typeProbe, struct{}{})
	return err
}

// answer returns the reply to one request. local is the address at which the peer has reached this process.
func answer(owner Owner, local net.Addr, kind byte, text []byte) any {
	switch kind {
	case typeSegment:
		return owner.Segment(local)
	case typeNotify:
		var n Notification
		err := json.Unmarshal(text, &n)
		if size := len(n.Name) + len(n.Message); size > MaxNotification {
			err = fmt.Errorf("a notification has at most %d bytes, not %d", MaxNotification, size)
		}
		if err == nil {
			err = owner.Notified(n)
		}
		if err != nil {
			return Notification{Message: err.Error()}
		}
		return Notification{Message: "success"}
	case typeProbe:
		return map[string]string{"status": "success"}
	}
	return map[string]string{"reply_msg": "this engine has no RDMA transport; set MC_FORCE_TCP=1"}
}
