package demux

import (
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
)

// keepRemoved is how many removed groups are remembered.
const keepRemoved = 1024

// Groups delivers frames to the groups of a world. The zero value has none.
type Groups struct {
	open    map[uint64]group
	early   map[uint64][]earlyFrame // frames for groups that peers have created before this process
	removed []uint64                // the ids of removed groups, oldest first; their frames are dropped
}

// group is the receiver of an open group's frames.
type group struct {
	ranks   []int32 // the group rank of each world slot, or -1
	receive func(rank int, f *device.Frame)
}

// earlyFrame is a buffered frame with its sender.
type earlyFrame struct {
	from fault.ID
	device.Frame
}

// Frame delivers a member's frame, or buffers it for a group that does not exist here yet. The group's depth and message window
// bound that buffer, because the sender cannot get further ahead.
func (gs *Groups) Frame(from fault.ID, f *device.Frame) {
	g, ok := gs.open[f.Group]
	switch {
	case ok:
		if from.Slot < len(g.ranks) && g.ranks[from.Slot] >= 0 {
			f.Inc = from.Inc // trust the incarnation from the handshake, not the header
			g.receive(int(g.ranks[from.Slot]), f)
		}
	case !slices.Contains(gs.removed, f.Group):
		if gs.early == nil {
			gs.early = map[uint64][]earlyFrame{}
		}
		gs.early[f.Group] = append(gs.early[f.Group], earlyFrame{from, Clone(f)})
	}
}

// Add opens a group whose ranks have the given slots, and delivers the frames that were buffered for it.
func (gs *Groups) Add(id uint64, slots []int, receive func(rank int, f *device.Frame)) {
	ranks := slices.Repeat([]int32{-1}, slices.Max(slots)+1)
	for rank, slot := range slots {
		ranks[slot] = int32(rank)
	}
	if gs.open == nil {
		gs.open = map[uint64]group{}
	}
	gs.open[id] = group{ranks, receive}
	early := gs.early[id]
	delete(gs.early, id)
	for i := range early {
		gs.Frame(early[i].from, &early[i].Frame)
	}
}

// Remove discards the frames of a group from now on, whether or not it was added.
func (gs *Groups) Remove(id uint64) {
	delete(gs.open, id)
	delete(gs.early, id)
	if len(gs.removed) == keepRemoved {
		gs.removed = slices.Delete(gs.removed, 0, 1)
	}
	gs.removed = append(gs.removed, id)
}
