package ep

import (
	"slices"
	"sync"

	"github.com/serry-project/serry/ep/route"
)

// holders remembers the placement of each layer's latest step, so that no vote evicts an expert's last holder.
// Only the goroutine that starts steps writes it. mu guards those writes against the readers on other goroutines.
type holders struct {
	mu      sync.Mutex
	byLayer []*route.Placement // by Buffer.layer; the first entry is set only while steps have no numbers
}

func (h *holders) record(layer int, p *route.Placement) {
	known := layer < len(h.byLayer) && h.byLayer[layer] == p
	if known && (layer == 0 || h.byLayer[0] == nil) {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for len(h.byLayer) <= layer {
		h.byLayer = append(h.byLayer, nil)
	}
	h.byLayer[0] = nil
	h.byLayer[layer] = p
}

// needs reports whether an expert that the active ranks hold would be missing without the leaving ones.
func (h *holders) needs(active, leaving route.Ranks) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.byLayer, func(p *route.Placement) bool {
		return p != nil && len(p.Lost(active.Minus(leaving))) > len(p.Lost(active))
	})
}
