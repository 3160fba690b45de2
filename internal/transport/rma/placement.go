package rma

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// place is the ports of the target through which some bytes should go, so that it pins them once. The zero value allows any.
type place struct {
	ports  uint64
	firm   bool         // those ports matter more than the local ones that suit the local memory
	only   bool         // it is one port, and later bytes have others
	layout rails.Layout // of the region, if the target has told it
}

// placements is what an initiator knows of where the target has pinned its regions. It is guarded by Remote.mu.
//
// A target tells the layout of a region when a lane asks for it on another port. Until then, the ports that had any of its regions
// are the best guess. A transient region has no layout: it is pinned where it is first read, so the rest of it must follow there.
type placements struct {
	layouts    map[uint64]keyLayout // by a key's ID, so it is no larger than the target's table
	likely     uint64
	transients bool // the target marks its keys; in those of 0.2.0 the mark is a random bit
}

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

// at returns the place of the first byte of a work from a position on, and for how many bytes of its request that holds at most.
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

// span returns how many bytes from a position on can be one slice, up to limit, and their layout. It begins no further transient region
// that it cannot take whole, so that another port can take that.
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
