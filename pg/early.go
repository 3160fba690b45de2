package pg

import (
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
)

type heldFrame struct {
	from fault.ID
	f    device.Frame
}

// held keeps a frame of a group that we do not have yet: a peer has made it a moment earlier. There is no limit but those
// that the group's depth and Window set: the same bytes would be kept if we had the group.
func (w *World) held(from fault.ID, f *device.Frame) {
	w.mu.Lock()
	had := slices.Contains(w.gone.ids, f.Group)
	w.mu.Unlock()
	if had {
		return
	}
	c := device.Frame{Header: f.Header}
	c.Payload = append([]byte(nil), f.Payload...)
	w.early = append(w.early, heldFrame{from, c})
}

// forgotten is the groups that this process has forgotten last: a frame of one comes late, not early.
type forgotten struct {
	ids  []uint64
	next int
}

const keepForgotten = 1024

func (x *forgotten) add(id uint64) {
	if len(x.ids) < keepForgotten {
		x.ids = append(x.ids, id)
		return
	}
	x.ids[x.next] = id
	x.next = (x.next + 1) % keepForgotten
}

// replay gives a new group the frames that came before it.
func (w *World) replay(g *Group) {
	rest := w.early[:0]
	for i := range w.early {
		if w.early[i].f.Group == g.id {
			g.frame(w.early[i].from, &w.early[i].f)
		} else {
			rest = append(rest, w.early[i])
		}
	}
	clear(w.early[len(rest):])
	w.early = rest
}
