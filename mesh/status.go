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

// Question is for a process that need not be linked to whom asks: how it and those of its host are (`serry status`). Who
// asks proves the world's key like any member, and becomes none.
type Question struct {
	World [16]byte
	Key   []byte
	Nonce Nonce  // of the process that is asked
	TCP   string // where it listens
}

// maxAnswer bounds what an answer may have: length (4), then that many bytes, behind the proofs.
const maxAnswer = 64 << 20

// Ask returns what Config.Status of the other process says. It ends with ctx, and after handshakeTime at the latest.
func Ask(ctx context.Context, q Question) (_ []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	c, err := peernet.Dial(ctx, "tcp", q.TCP)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.SetDeadline(time.Unix(1, 0)) })()
	defer func() {
		if err != nil && (ctx.Err() != nil || errors.Is(err, os.ErrDeadlineExceeded)) { // the socket may notice the deadline first
			err = fmt.Errorf("no answer: %w", cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
	}()
	s, err := peernet.OpenGuestStream(ctx, c, peernet.ChannelConfig{ID: q.World, Key: q.Key, Name: "serry status"}, forStatus, q.Nonce)
	if err != nil {
		return nil, fromEndpoint(err)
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

// answer is the other side of it, after the proofs.
func (m *Mesh) serveStatus(s *peernet.Stream) error {
	if m.cfg.Status == nil {
		return errors.New("mesh: this process does not answer status requests")
	}
	b := m.cfg.Status()
	if len(b) > maxAnswer {
		return fmt.Errorf("mesh: an answer of %d bytes", len(b))
	}
	s.Within(handshakeTime)
	_, err := s.Conn.Write(append(binary.LittleEndian.AppendUint32(nil, uint32(len(b))), b...))
	return err
}
