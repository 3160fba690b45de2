package agent

import (
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/transport/demux"
)

// Gate is where a mesh can deliver data frames (mesh.Config.Data). It passes those of members to Host.Data. The agent only tells
// it who the members are.
func (a *Agent) Gate() *demux.Gate { return &a.gate }

// maxKept is how many bytes are buffered of a process that is not a member yet, or before this one is. What it sends meanwhile
// are its contributions to the first operations and at most a window of messages. The moment is short, so the link's speed
// bounds them.
const maxKept = 1 << 30

// expects reports whether a process may be a newcomer that others have admitted, of which we hear in a moment.
func (a *Agent) expects(from demux.Sender) bool {
	n := from.Nonce()
	return a.machine == nil || a.peers[n] == from && !a.died[n]
}

// overflow ends the link on which a frame had to be dropped, or this process if it is not a member yet.
func (a *Agent) overflow(from demux.Sender) {
	p, limit := from.(Peer), a.gate.Limit>>20
	if a.machine == nil {
		a.early = nil
		a.effect(fault.Evicted{Why: fmt.Sprintf("%s sent more than the %d MiB that can be buffered before this rank has started", p.Name(), limit)})
		return
	}
	a.log.Warn("a non-member exceeded the buffer limit and was disconnected", "peer", p.Name(), "MiB", limit)
	a.forget(p.Nonce())
	a.silent[p.Nonce()] = true // a view that has it has one that we cannot hear
}

// bulk is the least payload that holds up what is behind it.
const bulk = 4 << 10

// carries tells the machine of data while it waits for answers. The event is posted, because a caller may have read the frame.
func (a *Agent) carries(id fault.ID, f *device.Frame) {
	if f.Length >= bulk {
		a.Post(fault.Carrying{ID: id})
	}
}
