package mesh

import (
	"encoding/binary"
	"fmt"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// publishCMAToken writes a token into the segment's header. Peers need it to read this process's private memory with process_vm_readv
// (package device/cma).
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

// probeCMA tests whether this process can read the private memory of the process that owns segment f.
func (m *Mesh) probeCMA(t *handshake, f *peerSegment) {
	var token cma.Token
	if b := f.seg.Bytes()[offToken:]; m.cfg.CMA != "off" {
		token = cma.Token{Addr: binary.LittleEndian.Uint64(b), Value: binary.LittleEndian.Uint64(b[8:])}
	}
	pid, _ := peernet.PeerPID(t.Conn) // the socket gives the PID in our namespace, whereas the PID in the peer's address may belong to another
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
