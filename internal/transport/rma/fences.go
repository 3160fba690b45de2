package rma

import (
	"slices"

	"github.com/serry-project/serry/device/cma"
)

// fences lists the dead lanes on which a write may still be in flight. Until the target has confirmed that it has fenced them, every live
// lane sends it that request ahead of further slices. Remote.mu guards the list.
type fences struct {
	open    []fence
	awaited int           // the number of Drain calls that wait for confirmations
	change  chan struct{} // closed when a waiting Drain should check again
}

// fence is a dead lane that the target has not confirmed as fenced yet.
type fence struct {
	lane   uint64
	permit *cma.Permit // already withdrawn; its address stays reserved while the target may still read it
	sentOn []*lane
}

func (f *fences) none() bool { return len(f.open) == 0 }

func (f *fences) has(lane uint64) bool {
	return slices.ContainsFunc(f.open, func(x fence) bool { return x.lane == lane })
}

func (f *fences) add(l *lane) {
	if !l.fenced {
		l.fenced = true
		f.open = append(f.open, fence{lane: l.id, permit: l.permit})
	}
}

func (f *fences) confirm(lane uint64) {
	i := slices.IndexFunc(f.open, func(x fence) bool { return x.lane == lane })
	if i < 0 {
		return
	}
	if permit := f.open[i].permit; permit != nil {
		permit.Free()
	}
	f.open = slices.Delete(f.open, i, i+1)
	f.changed()
}

func (f *fences) list() (lanes []uint64, pulled bool) {
	for _, x := range f.open {
		lanes, pulled = append(lanes, x.lane), pulled || x.permit != nil
	}
	return lanes, pulled
}

// next returns a channel that is closed by the next call of changed.
func (f *fences) next() <-chan struct{} {
	if f.change == nil {
		f.change = make(chan struct{})
	}
	return f.change
}

func (f *fences) changed() {
	if f.change != nil {
		close(f.change)
		f.change = nil
	}
}
