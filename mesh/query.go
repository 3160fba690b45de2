package mesh

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// Query returns the result of Config.Query(n) in the process at addr. It needs no link, and does not
// involve that process's event loop. It gives up when ctx ends, or after the timeout of a handshake.
func (m *Mesh) Query(ctx context.Context, addr []byte, n uint32) ([]byte, error) {
	a, err := ParseAddr(addr)
	if err != nil {
		return nil, err
	}
	r := guestRequest{
		channel: peernet.ChannelConfig{
			ID: m.cfg.World, Keys: m.cfg.keys(), Name: m.cfg.Name, MaxStall: m.cfg.HeartbeatLimit,
		},
		purpose: forQuery,
		nonce:   a.Nonce,
		body:    binary.LittleEndian.AppendUint32(nil, n),
	}
	var answer []byte
	err = errors.New("it has no address")
	if a.Unix != "" && a.Host == m.Host() { // the processes of a host may have no network in common
		answer, err = r.send(ctx, "unix", a.Unix)
	}
	for i := 0; err != nil && i < len(a.TCP); i++ {
		answer, err = r.send(ctx, "tcp", a.TCP[i])
	}
	if err != nil {
		return nil, fmt.Errorf("asking %s: %w", a.Name, err)
	}
	return answer, nil
}

// serveQuery answers a call of Query from another process.
func (m *Mesh) serveQuery(s *peernet.Stream) error {
	if m.cfg.Query == nil {
		return errors.New("mesh: this process does not answer queries")
	}
	s.Within(m.handshakeTime())
	var n [4]byte
	if _, err := io.ReadFull(s.Conn, n[:]); err != nil {
		return err
	}
	return writeAnswer(s, m.cfg.Query(binary.LittleEndian.Uint32(n[:])))
}
