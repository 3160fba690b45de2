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

// After the endpoint's handshake, in which each side gives its Address, the dialler D and the acceptor A go on:
//
//	memory D->A, A->D   on a unix socket, for purposes link and memory: see memory.go
//	ready  D->A, A->D   last link sequence that was received (8); from D, the IDs (32 each) of further streams (streams.go)
//
// Behind the last ready come frames.
const (
	msgMemory = peernet.FirstCustomMessage + iota
	msgReady
	msgRail
	msgExit
)

// What a connection is for.
type purpose = peernet.Kind

const (
	forLink     purpose = 1  // a link, and on a unix socket the memory before it
	forMemory   purpose = 2  // memory only: the link is another connection
	forResume   purpose = 3  // the next connection of a link that exists
	forControl  purpose = 4  // the host's shared words, which the dialler has
	forData     purpose = 5  // a link by TCP, after forMemory
	forStatus   purpose = 6  // no link: a question of who looks from outside; the answer follows the proofs (ask.go)
	forStream   purpose = 7  // a further stream for the forAgain that follows
	forRail     purpose = 8  // the next connection of a link that exists, over RDMA (rail.go)
	forLifeline purpose = 9  // heartbeats that do not wait behind the link's data (lifeline.go)
	forExit     purpose = 10 // no link: a launcher reports that a process has exited (exit.go)
)

const handshakeTime = peernet.HandshakeTime

// RefusedError says that the two sides will not talk, now or later: another world, key, or version.
type RefusedError struct {
	Text string

	// forgot: it was said by the very process that was wanted, with the world's key, that it knows this one no longer.
	// Anybody else who got its address after it may refuse too, which proves nothing.
	forgot bool
	// unsure: it may also have missed the end of the first handshake, and be about to dial.
	unsure bool
	// absent: another process listens at the address of the one that was wanted.
	absent bool
}

func (e *RefusedError) Error() string { return e.Text }

// Is makes a refusal by another process at the same port count as the absence of the one that was wanted.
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

// errBusy: both sides dialled at once, and the other one's connection is the one that stays.
var errBusy = errors.New("mesh: the peer is dialling us")

// noMemoryError: the two processes are on one host, but can not share memory.
type noMemoryError struct{ text string }

func (e *noMemoryError) Error() string { return e.text }

func noMemory(format string, a ...any) error {
	return &noMemoryError{"mesh: " + fmt.Sprintf(format, a...)}
}

// The refusals of a mesh. The last two count only after both proofs.
const (
	reasonBusy = peernet.FirstCustomReason + iota
	reasonNoMemory
	reasonForgotten
	reasonUnknown
)

var errShutDown = &peernet.Refusal{Reason: peernet.Ended, Text: "it has shut down"}

// toEndpoint turns an error of this package into the refusal that tells the other side of it.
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

// fromEndpoint is the reverse. Errors other than refusals stay as they are.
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
		return &RefusedError{Text: "mesh: " + r.Said, forgot: r.Proved} // the peer that refuses may have had no part in the eviction
	case reasonUnknown:
		return &RefusedError{Text: "mesh: " + r.Text, forgot: r.Proved, unsure: true}
	case peernet.NotHere:
		return &RefusedError{Text: "mesh: " + r.Text, absent: true}
	case peernet.Ended: // a private endpoint would have closed its listeners
		return fmt.Errorf("mesh: %s: %w", r.Text, syscall.ECONNREFUSED)
	}
	return refused("%s", r.Text)
}

// talk is the part of a handshake that follows the proofs.
type handshake struct {
	*peernet.Stream
	addr    *Address       // of the other side
	streams [][32]byte     // what the dialler's ready names
	pipe    *rdmapipe.Pipe // of purpose forRail, until the link has it
}

// newTalk reads the other side's address.
func newHandshake(s *peernet.Stream) (t *handshake, err error) {
	t = &handshake{Stream: s}
	if t.addr, err = ParseAddr(s.Info); err != nil {
		return nil, t.refuse(refused("%s", strings.TrimPrefix(err.Error(), "mesh: ")))
	}
	if t.addr.Nonce != s.Peer.Session {
		return nil, t.refuse(refused("the address of %s belongs to another process", s))
	}
	return t, nil
}

// greet runs the dialler's side up to both proofs.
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

// refuse tells the other side why not, as far as that works, and returns err.
func (t *handshake) refuse(err error) error {
	_ = t.Refuse(toEndpoint(err))
	return err
}

// turnAway refuses a dialler after the proofs. What it says next is read first, or it would reset the answer.
func (t *handshake) drainAndRefuse(err error) error {
	if isForgotten(err) {
		t.Within(time.Second)
		_, _ = t.receive(msgReady)
	}
	return t.refuse(err)
}

// ready exchanges what has been received. The dialler speaks first; gen belongs to recv (stream.Link.Reset).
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
	if peerHas, err = t.parseReady(b, !first); err != nil {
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
