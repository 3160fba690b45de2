package mesh

import (
	"context"
	"errors"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// ReportExit tells the process that q names that another process of its world has exited. It is for a launcher, which outlives its
// ranks: a host's only rank has no neighbour to report its death.
func ReportExit(ctx context.Context, q Question, exited Nonce) error {
	c, err := peernet.Dial(ctx, "tcp", q.TCP)
	if err != nil {
		return err
	}
	defer c.Close()
	s, err := peernet.OpenGuestStream(ctx, c, peernet.ChannelConfig{ID: q.World, Key: q.Key, Name: "serry run"}, forExit, q.Nonce)
	if err != nil {
		return fromEndpoint(err)
	}
	return s.Send(msgExit, exited[:])
}

// acceptExit handles a launcher's report. The peer counts as dead only when its connection has ended too, so the report cannot overtake
// the last frames of a rank that has finished its work.
func (m *Mesh) acceptExit(s *peernet.Stream) error {
	b, err := s.Receive(msgExit)
	if err != nil {
		return err
	}
	if len(b) != len(Nonce{}) {
		return errors.New("mesh: malformed report of an exit")
	}
	p := m.Peer(Nonce(b))
	if p == nil || p.mem != nil { // the kernel reports the deaths on this host
		return nil
	}
	m.loop.do(func() {
		p.exited = true
		if p.base.Down() != nil {
			m.loop.onDisconnect(p)
		}
	})
	return nil
}
