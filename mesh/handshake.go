package mesh

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/device/tcp"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// In the endpoint's handshake, each side sends its Address and proves that it has the world's key. The dialler D and the acceptor A then
// exchange these messages:
//
//	memory D->A, A->D   on a unix socket, with forLink and forMemory: see memory.go
//	ready  D->A, A->D   last link sequence that was received (8); from D, the IDs (32 each) of further streams (streams.go)
//
// Frames follow the last ready message.
const (
	msgMemory = peernet.FirstCustomMessage + iota
	msgReady
	msgRail
	msgExit
)

// purpose tells the acceptor what a new connection is for.
type purpose = peernet.Kind

const (
	forLink     purpose = 1  // a new link; on a unix socket, the segments are exchanged first
	forMemory   purpose = 2  // exchange only the segments; the link follows on another connection
	forResume   purpose = 3  // a new connection for an existing link
	forControl  purpose = 4  // the dialler passes the host's control block
	forData     purpose = 5  // a new link over TCP, after forMemory
	forStatus   purpose = 6  // no link: a status request from a tool (status.go)
	forStream   purpose = 7  // an additional stream for the forResume that follows
	forRail     purpose = 8  // a new connection over RDMA for an existing link (rail.go)
	forLifeline purpose = 9  // heartbeats that do not wait behind the link's data (lifeline.go)
	forExit     purpose = 10 // no link: a launcher reports that a process has exited (exit.go)
	forQuery    purpose = 11 // no link: a question from a process that wants to join (query.go)
)

// handshakeTime returns how long a handshake may take. It follows the heartbeat limit.
func (m *Mesh) handshakeTime() time.Duration { return max(peernet.HandshakeTime, m.cfg.HeartbeatLimit) }

// RefusedError reports a refusal that a retry will not cure, such as for a different world, key or version.
type RefusedError struct {
	Text string

	// forgot is set if the intended peer has said that it no longer knows this process, after proving the world's key. It is not set if the
	// refusal came from another process that now has the peer's address.
	forgot bool
	// unsure is set if the peer does not know this process, but has not evicted it. It may have missed the end of the first handshake, and
	// be about to dial again.
	unsure bool
	// absent is set if another process listens at the intended peer's address.
	absent bool
}

func (e *RefusedError) Error() string { return e.Text }

// Is reports that the error matches peernet.ErrAbsent if the refusal came from another process at the peer's address.
func (e *RefusedError) Is(target error) bool { return e.absent && target == peernet.ErrAbsent }

func refused(format string, a ...any) error {
	return &RefusedError{Text: "mesh: " + fmt.Sprintf(format, a...)}
}

func forgotten(format string, a ...any) error {
	return &RefusedError{Text: "mesh: " + fmt.Sprintf(format, a...), forgot: true}
}

func isForgotten(err error) bool {
	var r *RefusedError
	return errors.As(err, &r) && r.forgot
}

// errBusy means that the dialler should try again, normally because both sides dialled at once and the peer's connection wins.
var errBusy = errors.New("mesh: the peer is dialling us")

// noMemoryError means that two processes are on one host but cannot share memory.
type noMemoryError struct{ text string }

func (e *noMemoryError) Error() string { return e.text }

func noMemory(format string, a ...any) error {
	return &noMemoryError{"mesh: " + fmt.Sprintf(format, a...)}
}

// These are the reasons for which a mesh refuses a connection. A dialler trusts the last two only after both sides have proved the key.
const (
	reasonBusy = peernet.FirstCustomReason + iota
	reasonNoMemory
	reasonForgotten
	reasonUnknown
)

var errShutDown = &peernet.Refusal{Reason: peernet.Ended, Text: "it has shut down"}

// toEndpoint converts an error of this package into the refusal that is sent to the other side.
func toEndpoint(err error) error {
	r := &peernet.Refusal{Text: strings.TrimPrefix(err.Error(), "mesh: ")}
	_, memory := errors.AsType[*noMemoryError](err)
	switch {
	case err == errBusy:
		r.Reason = reasonBusy
	case err == errClosed:
		return errShutDown
	case memory:
		r.Reason = reasonNoMemory
	case err == errUnknown:
		r.Reason = reasonUnknown
	case isForgotten(err):
		r.Reason = reasonForgotten
	}
	return r
}

// fromEndpoint is the inverse of toEndpoint. It returns errors other than refusals unchanged.
func fromEndpoint(err error) error {
	r, ok := errors.AsType[*peernet.Refusal](err)
	if !ok {
		return err
	}
	switch r.Reason {
	case reasonBusy:
		return errBusy
	case reasonNoMemory, peernet.OtherUser:
		return noMemory("cannot share memory: %s", r.Text)
	case reasonForgotten:
		// the reason may describe an eviction that other members decided, and that the refusing peer only passes on
		return &RefusedError{Text: "mesh: " + r.Said, forgot: r.Proved}
	case reasonUnknown:
		return &RefusedError{Text: "mesh: " + r.Text, forgot: r.Proved, unsure: true}
	case peernet.NotHere:
		return &RefusedError{Text: "mesh: " + r.Text, absent: true}
	case peernet.Ended: // the peer's mesh has closed, but its shared endpoint still listens; treat that like a closed listener
		return fmt.Errorf("mesh: %s: %w", r.Text, syscall.ECONNREFUSED)
	}
	return refused("%s", r.Text)
}

// handshake is the mesh's part of setting up a connection, which follows authentication. One goroutine uses it at a time.
type handshake struct {
	*peernet.Stream
	addr    *Address       // the address of the other side
	streams [][32]byte     // the IDs of the additional streams that the dialler's ready message lists
	pipe    *rdmapipe.Pipe // the new pipe of a forRail handshake, until the link owns it
}

// newHandshake parses the other side's address, and checks that it belongs to the authenticated process.
func newHandshake(s *peernet.Stream) (t *handshake, err error) {
	t = &handshake{Stream: s}
	t.addr, err = ParseAddr(s.Info)
	if err != nil {
		return nil, t.refuse(refused("%s", strings.TrimPrefix(err.Error(), "mesh: ")))
	}
	if t.addr.Nonce != s.Peer.Session {
		return nil, t.refuse(refused("the address of %s belongs to another process", s))
	}
	return t, nil
}

// openHandshake authenticates c as the dialler. want is the process that must answer.
func (m *Mesh) openHandshake(ctx context.Context, c net.Conn, why purpose, want Nonce) (*handshake, error) {
	s, err := m.channel.OpenStream(ctx, c, why, want)
	if err != nil {
		return nil, fromEndpoint(err)
	}
	return newHandshake(s)
}

func (t *handshake) send(typ uint8, body []byte, fds ...int) error {
	return fromEndpoint(t.Send(typ, body, fds...))
}

func (t *handshake) receive(typ uint8) ([]byte, error) {
	b, err := t.Receive(typ)
	return b, fromEndpoint(err)
}

func (t *handshake) receiveFiles(typ uint8) ([]byte, []int, error) {
	b, fds, err := t.ReceiveFiles(typ)
	return b, fds, fromEndpoint(err)
}

// refuse tries to send err to the other side, and returns it.
func (t *handshake) refuse(err error) error {
	_ = t.Refuse(toEndpoint(err))
	return err
}

// drainAndRefuse refuses an authenticated dialler. If the dialler is a forgotten process, it first reads that process's next message.
// Closing a socket with unread data resets the connection, and the refusal could be lost.
func (t *handshake) drainAndRefuse(err error) error {
	if isForgotten(err) {
		t.Within(time.Second)
		_, _ = t.receive(msgReady)
	}
	return t.refuse(err)
}

// exchangeReady exchanges the ready messages, in which each side tells the last sequence number that it has received. It returns the other
// side's number. The side that sets first sends first. reset is called to drop the link's old connection; it is the link's Reset, or
// noLink. gen is the generation that reset returned.
func (t *handshake) exchangeReady(first bool, reset func() (recv, gen uint64)) (peerHas, gen uint64, err error) {
	var recv uint64
	say := func() error {
		recv, gen = reset()
		b := binary.LittleEndian.AppendUint64(nil, recv)
		for i := 0; first && i < len(t.streams); i++ {
			b = append(b, t.streams[i][:]...)
		}
		return t.send(msgReady, b)
	}
	if first {
		if err := say(); err != nil {
			return 0, 0, err
		}
	}
	b, err := t.receive(msgReady)
	if err != nil {
		return 0, 0, err
	}
	peerHas, err = t.parseReady(b, !first)
	if err != nil {
		return 0, 0, err
	}
	if !first {
		if err := say(); err != nil {
			return 0, 0, err
		}
	}
	return peerHas, gen, nil
}

// parseReady decodes a ready message. Only the dialler's may name streams.
func (t *handshake) parseReady(b []byte, fromDialler bool) (peerHas uint64, _ error) {
	n := len(b) / 32
	if len(b)%32 != 8 || n >= tcp.MaxStreams || n > 0 && !fromDialler {
		return 0, fmt.Errorf("mesh: ready message of %d bytes", len(b))
	}
	for i := range n {
		t.streams = append(t.streams, [32]byte(b[8+32*i:]))
	}
	return binary.LittleEndian.Uint64(b), nil
}
