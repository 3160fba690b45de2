package weights

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
)

// holding is one version of a node's slices that the node serves to peers. It may be complete or still arriving.
type holding struct {
	rollout.Holding // the node's lock guards State
	vote            uint64
	pieces          *rollout.Pieces
	manifest        *rollout.Layout // the list of all tensors of the version; nil on a trainer

	// These are indexed by piece. A piece's checksum and changes are set before its ready channel is closed.
	ready     []chan struct{}
	checksums []uint32
	changes   []rollout.Changes
	gone      chan struct{} // closed when the holding is withdrawn

	mu     sync.RWMutex // guards memory; answer holds it for reading
	memory *memory      // nil once it is withdrawn
}

func newHolding(pieces *rollout.Pieces, m *memory) *holding {
	n := len(pieces.All)
	h := &holding{pieces: pieces, memory: m, checksums: make([]uint32, n), changes: make([]rollout.Changes, n), gone: make(chan struct{})}
	h.LayoutID = pieces.ID
	for range n {
		h.ready = append(h.ready, make(chan struct{}))
	}
	return h
}

func (h *holding) change(f func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	f()
}

var scratch = sync.Pool{New: func() any { return new([verified.ChunkBytes]byte) }}

// answer returns the encoded Offer for a request. If the box is still arriving, it waits for an eighth of the caller's remaining time, and
// then answers NotYet.
func (h *holding) answer(ctx context.Context, r rollout.Request) ([]byte, error) {
	if r.Slice < 0 || r.Slice >= len(h.pieces.Slices) || !h.pieces.Slices[r.Slice].Box.Contains(r.Box) || r.Box.Len() == 0 {
		return nil, rollout.ErrMalformed
	}
	r.Slice = h.pieces.Source(r.Slice)
	deadline, _ := ctx.Deadline()
	patience := time.NewTimer(time.Until(deadline) / 8)
	defer patience.Stop()
	pieces := h.pieces.Overlapping(r.Slice, r.Box)
	for _, i := range pieces {
		select {
		case <-h.ready[i]:
		case <-h.gone:
			return nil, errGone
		case <-patience.C:
			return (&rollout.Offer{Kind: rollout.NotYet}).Encode(), nil
		}
	}

	h.mu.RLock()
	defer h.mu.RUnlock()
	if h.memory == nil {
		return nil, errGone
	}
	o := rollout.Offer{Kind: rollout.InMemory, Offset: h.memory.regions[r.Slice].offset}
	if h.memory.key != nil {
		o.Key = *h.memory.key
	}
	if r.Base != 0 && r.Base == h.Base && h.changes[pieces[0]] != nil {
		o.Kind = rollout.AsDelta
	}
	// For a whole piece, pass on the original checksum instead of computing it again.
	whole := h.pieces.All[pieces[0]].Box == r.Box
	if whole {
		o.Checksum = h.checksums[pieces[0]]
	}
	if !whole || o.Kind == rollout.AsDelta {
		if err := h.scan(&o, r, pieces, !whole); err != nil {
			return nil, err
		}
	}
	// The transfer engine must not read the program's memory, which may be freed at any time, so send such data inline.
	if o.Kind == rollout.InMemory && h.memory.own == nil {
		o.Kind = rollout.Inline
		if err := h.scan(&o, r, pieces, false); err != nil {
			return nil, err
		}
	}
	return o.Encode(), nil
}

// read copies a piece from the program's memory, and checks that it is unchanged.
func (h *holding) read(i int, from *memory, to []byte) error {
	p := &h.pieces.All[i]
	if err := move(to, from.piece(p)); err != nil {
		return err
	}
	if verified.Sum(0, to) != h.checksums[i] {
		return fmt.Errorf("%s has changed in its memory since it was received", h.pieces.Slices[p.Slice].Describe(p.Box))
	}
	return nil
}

// scan walks the requested box to fill in the offer's data and, if checksum is set, its checksum. If a delta would not be smaller than the
// box, it changes the offer to InMemory.
func (h *holding) scan(o *rollout.Offer, r rollout.Request, pieces []int, checksum bool) error {
	buffer := scratch.Get().(*[verified.ChunkBytes]byte)
	defer scratch.Put(buffer)
	s := &h.pieces.Slices[r.Slice]
	var delta rollout.Delta
	for _, i := range pieces {
		p := &h.pieces.All[i]
		data := h.memory.piece(p)
		if h.memory.own == nil { // the program's memory may have been modified, and may be on a GPU
			data = buffer[:p.Bytes]
			if err := h.read(i, h.memory, data); err != nil {
				return err
			}
		}
		for run := range r.Box.Intersect(p.Box).Runs(p.Box, r.Box) {
			elements := data[run.From*s.ElementBytes:][:run.N*s.ElementBytes]
			if checksum {
				o.Checksum = verified.Sum(o.Checksum, elements)
			}
			if o.Kind == rollout.Inline {
				o.Data = append(o.Data, elements...)
			}
			if o.Kind == rollout.AsDelta && !delta.Add(data, h.changes[i], s.ElementBytes, run, r.Box.Len()*s.ElementBytes) {
				o.Kind, delta.Bytes = rollout.InMemory, nil
			}
		}
	}
	if o.Kind == rollout.AsDelta {
		o.Data = delta.Bytes
	}
	return nil
}
