package mesh

import (
	"encoding/binary"
	"fmt"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// publishCMAToken writes the token that peers need to read this process's private memory into the segment's header.
func (m *Mesh) publishCMAToken() error {
	switch m.cfg.CMA {
	case "off":
		return nil
	case "", "auto", "always", "any":
	default:
		return fmt.Errorf("mesh: CMA %q: want auto, off, always or any", m.cfg.CMA)
	}
	t, err := cma.Self()
	if err == nil && m.cfg.CMA == "any" {
		err = cma.AllowAny()
	}
	if err != nil {
		m.log.Warn("mesh: single-copy reads from this process may fail", "error", err)
	}
	binary.LittleEndian.PutUint64(m.seg.Bytes()[offToken:], t.Addr)
	binary.LittleEndian.PutUint64(m.seg.Bytes()[offToken+8:], t.Value)
	return nil
}

// probeCMA tests whether this process can read the private memory of f's owner.
func (m *Mesh) probeCMA(t *handshake, f *peerSegment) {
	var token cma.Token
	if b := f.seg.Bytes()[offToken:]; m.cfg.CMA != "off" {
		token = cma.Token{Addr: binary.LittleEndian.Uint64(b), Value: binary.LittleEndian.Uint64(b[8:])}
	}
	pid, _ := peernet.PeerPID(t.Conn) // valid in our PID namespace, unlike the PID in its address
	f.private = cma.Probe(pid, token)
	m.log.Info("mesh: single copy", "peer", t.addr.Name, "possible", f.singleCopy())
}

func (f *peerSegment) singleCopy() string {
	if f == nil {
		return ""
	}
	if err := f.private.Err(); err != nil {
		return "no: " + err.Error()
	}
	return "yes"
}

// Private gives access to the peer's private memory. It returns nil unless SameHost.
func (p *Peer) Private() *cma.Process {
	if p.mem == nil {
		return nil
	}
	return p.mem.private
}
