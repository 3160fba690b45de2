package agent

import (
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/transport/demux"
)

// Gate returns the destination for a mesh's data frames (mesh.Config.Data). It passes the frames of members to Host.Data.
func (a *Agent) Gate() *demux.Gate { return &a.gate }

// maxKept limits the bytes that are buffered from a process while either it or this process is not a member yet. Those bytes are its data
// for the first operations, and at most one window of sends (pg.Window). That period is short, so the limit is not normally reached.
const maxKept = 1 << 30

// expects reports whether a process may be a joiner whose admission this process has not learned of yet.
func (a *Agent) expects(from demux.Sender) bool {
	n := from.Nonce()
	return a.machine == nil || a.peers[n] == from && !a.died[n]
}

// overflow handles a frame that had to be dropped because maxKept was exceeded. It closes that link, or ends this process if it is not a
// member yet.
func (a *Agent) overflow(from demux.Sender) {
	p, limit := from.(Peer), a.gate.Limit>>20
	if a.machine == nil {
		a.early = nil
		a.effect(fault.Evicted{Why: fmt.Sprintf("%s sent more than the %d MiB that can be buffered before this rank has started", p.Name(), limit)})
		return
	}
	a.log.Warn("a non-member exceeded the buffer limit and was disconnected", "peer", p.Name(), "MiB", limit)
	a.forget(p.Nonce())
	a.silent[p.Nonce()] = true // if the process becomes a member after all, it counts as silent and is evicted
}

// bulk is the smallest payload that noticeably delays the frames behind it.
const bulk = 4 << 10

// carries tells the machine that a large frame has arrived from a member, whose answer may be queued behind such frames. It posts the event
// instead of stepping the machine, because it may run on a caller's thread that polls the link.
func (a *Agent) carries(id fault.ID, f *device.Frame) {
	if f.Length >= bulk {
		a.Post(fault.Carrying{ID: id})
	}
}
