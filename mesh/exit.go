package mesh

import (
	"context"
	"errors"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// ReportExit tells the process that q names that another process of its world has exited. A launcher calls it when a host's only rank dies,
// because no other rank on that host could report the death.
func ReportExit(ctx context.Context, q Question, exited Nonce) error {
	return report(ctx, q, exited[:])
}

// ReportCoreDump is ReportExit for a process that dumps core, and whose connections are therefore still open.
func ReportCoreDump(ctx context.Context, q Question, dumping Nonce) error {
	return report(ctx, q, append(dumping[:], 1))
}

func report(ctx context.Context, q Question, message []byte) error {
	c, err := peernet.Dial(ctx, "tcp", q.TCP)
	if err != nil {
		return err
	}
	defer c.Close()
	s, err := peernet.OpenGuestStream(ctx, c, peernet.ChannelConfig{ID: q.World, Keys: peernet.OneKey(q.Key), Name: "serry run"}, forExit, q.Nonce)
	if err != nil {
		return fromEndpoint(err)
	}
	return s.Send(msgExit, message)
}

// acceptExit handles a launcher's report of an exit. The peer counts as dead only once its connection has ended too. Otherwise the report
// could overtake the last frames of a rank that has finished its work.
func (m *Mesh) acceptExit(s *peernet.Stream) error {
	b, err := s.Receive(msgExit)
	if err != nil {
		return err
	}
	dumps := len(b) == len(Nonce{})+1
	if len(b) != len(Nonce{}) && !dumps {
		return errors.New("mesh: malformed report of an exit")
	}
	p := m.Peer(Nonce(b))
	if p != nil && dumps {
		m.loop.do(func() { m.loop.reportDeath(p, DeathReported) })
		return nil
	}
	if p == nil || p.mem != nil { // ignore a report about a peer on this host, whose death the kernel reports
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
