package mesh

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// Question identifies the process that Ask or ReportExit contacts. The sender needs no link to it. It proves the world's key as a member
// does, but does not become a peer.
type Question struct {
	World [16]byte
	Key   []byte
	Nonce Nonce  // the nonce of the process to contact
	TCP   string // the TCP address at which it listens
}

// maxAnswer limits the size of a status answer. The answer follows authentication: a 4-byte length, then that many bytes.
const maxAnswer = 64 << 20

// Ask returns the result of Config.Status in another process, for `serry status`. It gives up when ctx ends, or after the timeout of a
// handshake.
func Ask(ctx context.Context, q Question) ([]byte, error) {
	channel := peernet.ChannelConfig{ID: q.World, Keys: peernet.OneKey(q.Key), Name: "serry status"}
	return guestRequest{channel: channel, purpose: forStatus, nonce: q.Nonce}.send(ctx, "tcp", q.TCP)
}

// guestRequest is a request that has a connection of its own, and gets one answer.
type guestRequest struct {
	channel peernet.ChannelConfig
	purpose purpose
	nonce   Nonce
	body    []byte
}

func (r guestRequest) send(ctx context.Context, network, addr string) (_ []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, r.channel.HandshakeTime())
	defer cancel()
	connecting, stop := context.WithTimeout(ctx, connectTime)
	defer stop()
	c, err := peernet.Dial(connecting, network, addr)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.SetDeadline(time.Unix(1, 0)) })()
	defer func() {
		if err != nil && (ctx.Err() != nil || errors.Is(err, os.ErrDeadlineExceeded)) { // the socket's deadline may expire just before ctx does
			err = fmt.Errorf("no answer: %w", cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
	}()
	s, err := peernet.OpenGuestStream(ctx, c, r.channel, r.purpose, r.nonce)
	if err != nil {
		return nil, fromEndpoint(err)
	}
	if len(r.body) > 0 {
		if _, err := c.Write(r.body); err != nil {
			return nil, err
		}
	}
	var n [4]byte
	if _, err := io.ReadFull(c, n[:]); err != nil {
		return nil, err
	}
	size := binary.LittleEndian.Uint32(n[:])
	if size > maxAnswer {
		return nil, fmt.Errorf("mesh: %s answers with %d bytes", s, size)
	}
	b := make([]byte, size)
	_, err = io.ReadFull(c, b)
	return b, err
}

// serveStatus answers a call of Ask from another process.
func (m *Mesh) serveStatus(s *peernet.Stream) error {
	if m.cfg.Status == nil {
		return errors.New("mesh: this process does not answer status requests")
	}
	return writeAnswer(s, m.cfg.Status())
}

// writeAnswer answers a guestRequest.
func writeAnswer(s *peernet.Stream, b []byte) error {
	if len(b) > maxAnswer {
		return fmt.Errorf("mesh: an answer of %d bytes", len(b))
	}
	s.Within(peernet.HandshakeTime)
	_, err := s.Conn.Write(append(binary.LittleEndian.AppendUint32(nil, uint32(len(b))), b...))
	return err
}
