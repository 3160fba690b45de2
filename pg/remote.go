package pg

import (
	"cmp"
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/mesh"
)

// One-sided access is an optional part of a Ground and of its peers. Collectives use it for large data between hosts.

// regions returns where this process registers memory for its peers, or nil if the Ground has no one-sided access.
func (p *process) regions() device.Registry {
	if g, ok := p.ground.(interface{ Regions() device.Registry }); ok {
		return g.Regions()
	}
	return nil
}

// checkRDMA returns an error if one member forces RDMA and another has none.
func checkRDMA(ms []fault.Member) error {
	var forces, lacks *mesh.Address
	for _, m := range ms {
		switch a, err := mesh.ParseAddr(m.Addr); {
		case err != nil:
		case a.ForcesRDMA:
			forces = cmp.Or(forces, a)
		case a.RDMA == plan.RDMACosts{}:
			lacks = cmp.Or(lacks, a)
		}
	}
	if forces == nil || lacks == nil {
		return nil
	}
	return fmt.Errorf("%s forces RDMA, but %s has no usable RDMA port: run serry doctor on %s, or set SERRY_LINKS=auto on all ranks to allow TCP",
		forces.Name, lacks.Name, lacks.Hostname)
}

// inlineBytes returns the value for collectives.Config.InlineBytes and PushBytes. It is 0, the default, except in simulations and under
// fault injection.
func (p *process) inlineBytes() int {
	if g, ok := p.ground.(interface{ InlineBytes() int }); ok {
		return g.InlineBytes()
	}
	return faultpoint.InlineBytes
}

// remoteOf returns access to the regions of a peer, or nil.
func remoteOf(p any) device.Remote {
	if p, ok := p.(interface{ Remote() device.Remote }); ok {
		return p.Remote()
	}
	return nil
}

// gathers reports whether a peer's Send accepts a payload in pieces.
func gathers(p any) bool {
	g, ok := p.(interface{ Gathers() bool })
	return ok && g.Gathers()
}

// bulk reports whether the operation moves data by one-sided reads, so that its caller should leave the core to the transport.
func (w *Work) bulk() bool { return w.waitsFor().Bulk() }

// waitsFor returns the operation, or the phase of an exchange, that is in progress.
func (w *Work) waitsFor() *collectives.Op {
	if w.exchange != nil {
		return w.exchange.current
	}
	return &w.op
}

// abortIfStalled fails the group if an overdue operation cannot read its data from a peer. It first waits long enough for a paused or dead
// peer to be evicted, which would end the stall.
func (g *groupCore) abortIfStalled(timeout time.Duration) {
	if err := g.comm.Stalled(2*timeout + stallHeartbeats*g.proc.cfg.HeartbeatLimit + stallGrace); err != nil {
		g.abort(err.Error())
	}
}

const (
	stallHeartbeats = 4
	stallGrace      = 10 * time.Second
)
