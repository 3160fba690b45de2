package rma

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// place names the target's ports through which some bytes should go, so that the target pins them only once. The zero value allows any
// port.
type place struct {
	ports  uint64
	firm   bool         // use these ports even if that requires local ports that are far from the local memory
	only   bool         // ports is a single port, and the following bytes may have other ports
	layout rails.Layout // the region's layout, if the target has sent it
}

// placements is what an initiator knows about where the target has pinned its regions. It is guarded by Remote.mu.
//
// The target sends a region's layout when a lane asks for a grant on the wrong port. Until then, the best guess is the ports on which it
// had pinned any region. A transient region has no layout. It is pinned on the port where it is first read, so the rest of it must use that
// port too.
type placements struct {
	layouts    map[uint64]keyLayout // indexed by Key.ID, so it is no larger than the target's table
	likely     uint64
	transients bool // the target marks its transient keys; in release 0.2.0 that bit is random
}

// keyLayout is the layout of the region with a given key.
type keyLayout struct {
	key device.Key
	rails.Layout
}

func (m *placements) init(p peerPorts) {
	m.transients = p.hasLayouts
	if all := uint64(1)<<len(p.ports) - 1; p.gpus == 0 && p.host&all != all { // with GPU memory, paths.near is the guess
		m.likely = p.host
	}
}

func (m *placements) learn(k keyLayout) {
	if m.layouts == nil {
		m.layouts = map[uint64]keyLayout{}
	}
	m.layouts[k.key.ID] = k
}

func (m *placements) transient(k device.Key) bool { return m.transients && region.Transient(k) }

// at returns the place of the first byte of w at or after from, and the number of bytes of that request to which the place applies.
func (m *placements) at(w *work, from position) (_ place, bytes int) {
	from = w.skipEmpty(from)
	r := &w.requests[from.request]
	bytes = len(r.Local) - from.offset
	if m.transient(r.Key) {
		if r.Key == w.begun {
			return place{ports: w.begunOn, firm: true, only: true}, bytes
		}
		return place{}, bytes
	}
	if k := m.layouts[r.Key.ID]; k.key == r.Key && k.Ports != 0 {
		ports, n := k.At(r.Offset + uint64(from.offset))
		return place{ports, k.Firm, k.Shift > 0, k.Layout}, min(bytes, n)
	}
	return place{ports: m.likely}, bytes
}

// span returns how many bytes of w, starting at from and at most limit, can form one slice, and their layout. The slice does not extend
// into a further transient region unless all of it fits, so that another port can take that region.
func (m *placements) span(w *work, from position, limit int) (bytes int, _ rails.Layout) {
	from = w.skipEmpty(from)
	key := w.requests[from.request].Key
	if len(m.layouts) == 0 && !m.transient(key) {
		return limit, rails.Layout{}
	}
	first, _ := m.at(w, from)
	for parts := 0; bytes < limit && parts < maxEntries && from.request < len(w.requests); parts++ {
		next, n := m.at(w, from)
		if k := w.requests[from.request].Key; next != first || k != key && m.transient(k) && n > limit-bytes {
			break
		}
		bytes, from = bytes+n, w.skipEmpty(position{from.request, from.offset + n})
	}
	return min(bytes, limit), first.layout
}

// noteCut records that a slice has been cut for the given port of the target.
func (m *placements) noteCut(s *slice, port int) {
	if w, k := s.work, s.work.requests[s.start.request].Key; m.transient(k) {
		w.begun, w.begunOn = k, 1<<port
	}
}
