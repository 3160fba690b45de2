package agent

import (
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/transport/demux"
)

// Gate returns the destination for a mesh's data frames (mesh.Config.Data). It passes the frames of members to Host.Data.
func (a *Agent) Gate() *demux.Gate { return &a.gate }

// maxKept limits the bytes that are buffered from a process while it, or this process, is not a member yet. They are its data for the
// first operations, and at most one window of messages. That period is short, so the link's speed normally bounds them.
const maxKept = 1 << 30

// expects reports whether a process may be a joiner whose admission this process has not learned of yet.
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
	a.silent[p.Nonce()] = true // if it becomes a member, it must be evicted again
}

// bulk is the smallest payload that noticeably delays the frames behind it.
const bulk = 4 << 10

// carries reports a large frame to a machine that is waiting for answers. It posts the event, because a caller may be reading the link
// in place of the event loop.
func (a *Agent) carries(id fault.ID, f *device.Frame) {
	if f.Length >= bulk {
		a.Post(fault.Carrying{ID: id})
	}
}
