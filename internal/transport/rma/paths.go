package rma

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/transport/rails"
)

// pathKind orders the paths: work takes the first kind that has a path which is not down.
type pathKind uint8

const (
	sameHost pathKind = iota
	rail
	network
	peerGPU // only for work that asks for it: pool.usesPeer
)

// path is one way to the peer, and its state.
type path struct {
	Path   // a rail has no Dial: its control connection takes a network path
	kind   pathKind
	rail   *rails.Rail
	port   int     // of a rail: the index of the peer's
	via    int     // of a rail: paths.control at its last dial
	spare  bool    // of a rail: only bytes that the peer has pinned on its port take it, unless all other rails are down
	across bool    // of a rail: cover has added it
	trial  bool    // of a rail: it is one of the partners that are tried after the first has failed its test read
	worked bool    // of a rail: it has passed a test read
	most   int     // of a rail: how many lanes it may have
	rate   float64 // of a rail: bytes per second of its slower port; 0 if that is not known
	ramp   ramp    // of another kind: how many lanes it may have

	lanes     int
	dialing   bool
	err       error // of the last dial or lane; nil once a lane is open
	blamed    bool  // err is not that of a rail's control connection, which says nothing about the rail
	failures  int
	refusals  int // lanes in a row that the peer's adapter has broken because of a grant
	retryAt   time.Duration
	transport string
	bytes     [2]uint64 // by device.Op
}

// down reports whether a path has failed, and failed again when it was tried at once.
func (x *path) down() bool { return x.lanes == 0 && x.failures > 1 }

// doubtful reports whether a rail is less likely to connect than the others.
func (x *path) doubtful() bool { return x.trial || x.err != nil && x.blamed }

// paths decides which of the ways to a peer carry work.
type paths struct {
	all []*path // the same-host one first

	set     *rails.Set // nil without local RDMA
	asked   bool       // the peer's ports are known
	theirs  []rdma.Port
	near    uint64             // those of theirs that are near the peer's GPU memory; 0 if all count alike
	widened uint64             // the local rails whose other partners have been added
	covered map[[2]uint64]bool // the arguments of earlier calls of cover
	unfit   error              // why no rail leads to the peer
	worked  bool               // a rail has been connected
	control int                // index in Route.Network of the path for control connections
}

// lanesPerPath is the number of lanes on one host, and that with which a ramp begins.
var lanesPerPath = sync.OnceValue(func() int { return min(max(host.Cores()/2, 2), 4) })

func (p *paths) init(route Route, set *rails.Set) {
	if route.SameHost != nil {
		p.all = append(p.all, &path{Path: *route.SameHost, kind: sameHost, ramp: ramp{lanes: lanesPerPath()}})
	}
	streams := knob.Streams.Value()
	for _, x := range route.Network {
		p.all = append(p.all, &path{Path: x, kind: network, ramp: ramp{lanes: cmp.Or(streams, lanesPerPath()), settled: streams > 0}})
	}
	p.set, p.asked = set, set == nil
}

// addRails pairs the peer's ports with the local ones. If the peer has GPU memory, the ports near that are preferred.
func (p *paths) addRails(theirs []rdma.Port, near uint64) {
	p.asked, p.theirs = true, theirs
	pairs := rails.PairsWith(p.set.Ports(), theirs, near)
	if len(pairs) > 0 {
		p.near = near
	}
	pairs = append(pairs, rails.Pairs(p.set.Ports(), theirs)...)
	for _, pair := range pairs {
		p.addRail(p.set.Rails()[pair.Local], pair.Remote, false)
	}
	switch {
	case len(theirs) == 0:
		p.unfit = fmt.Errorf("the peer has no usable RDMA port to connect to %s; run serry doctor there", describe(p.set.Ports()))
	case len(pairs) == 0:
		p.unfit = fmt.Errorf("no port here (%s) is on the network of one of the peer's (%s); check SERRY_RDMA_DEVICES and SERRY_RDMA_GID_INDEX on both sides",
			describe(p.set.Ports()), describe(theirs))
	}
}

// addRail adds the path between two ports and returns it. If it exists, the result is nil.
func (p *paths) addRail(local *rails.Rail, port int, trial bool) *path {
	if slices.ContainsFunc(p.all, func(x *path) bool { return x.rail == local && x.port == port }) {
		return nil
	}
	remote := p.theirs[port]
	x := &path{
		Path: Path{Name: rails.Name(local.Port) + " -> " + rails.Name(remote)}, kind: rail, rail: local, port: port, trial: trial,
		spare: p.near != 0 && p.near>>port&1 == 0, most: rails.Connections(local.Port, remote), rate: min(local.Port.Gbps, remote.Gbps) * 1e9 / 8,
	}
	p.all = append(p.all, x)
	return x
}

// cover adds paths between those of some local and some remote ports that no path between the two sets joins yet.
func (p *paths) cover(local, remote uint64) {
	if p.covered[[2]uint64{local, remote}] {
		return
	}
	if p.covered == nil {
		p.covered = map[[2]uint64]bool{}
	}
	p.covered[[2]uint64{local, remote}] = true
	freeLocal, freeRemote := local, remote
	for _, x := range p.all {
		if x.joins(local, remote) && !x.trial {
			freeLocal, freeRemote = freeLocal&^x.rail.Mask(), freeRemote&^(1<<x.port)
		}
	}
	for _, pair := range rails.Match(p.set.Ports(), p.theirs, freeLocal, freeRemote) {
		if x := p.addRail(p.set.Rails()[pair.Local], pair.Remote, false); x != nil {
			x.spare, x.across = true, true
		}
	}
}

// joins reports whether a path is a rail between ports of two bit masks.
func (x *path) joins(local, remote uint64) bool {
	return x.kind == rail && x.rail.Mask()&local != 0 && remote>>x.port&1 != 0
}

// widen adds the other partners of a local port whose first one does not answer. If no rail is left, it does that for all ports.
func (p *paths) widen(failed *rails.Rail) {
	mask := failed.Mask()
	if p.railsUp() == 0 {
		mask = anyRail
	}
	for _, local := range p.set.Rails() {
		for port, remote := range p.theirs {
			if local.Mask()&mask&^p.widened != 0 && rails.Reachable(local.Port, remote) {
				p.addRail(local, port, true)
			}
		}
	}
	p.widened |= mask
}

// narrow ends the other trials of a local port, once the path x from it has passed its test read.
func (p *paths) narrow(x *path) {
	x.trial, x.worked = false, true
	p.all = slices.DeleteFunc(p.all, func(other *path) bool { return other.trial && other.rail == x.rail && (other.spare || !x.spare) })
}

func describe(ports []rdma.Port) string {
	var names []string
	for _, p := range ports {
		name := fmt.Sprintf("%s on %v", rails.Name(p), p.Fabric)
		if p.IP.IsValid() {
			name += " at " + p.IP.Addr().String()
		}
		names = append(names, name)
	}
	return strings.Join(names, ", ")
}

// railsUp returns the local rails with a path that is not down. Spare paths count only if there is no other.
func (p *paths) railsUp() uint64 {
	if mask := p.up(false); mask != 0 {
		return mask
	}
	return p.up(true)
}

// up is railsUp for the spare paths, or for the others.
func (p *paths) up(spare bool) (mask uint64) {
	for _, x := range p.all {
		if x.kind == rail && x.spare == spare && !x.down() {
			mask |= x.rail.Mask()
		}
	}
	return mask
}

// refusesTCP reports whether RDMA is forced and has never worked. Once it has, the loss of all rails is a fault to survive.
func (p *paths) refusesTCP() bool { return p.set != nil && p.set.Forced() && !p.worked }

// inUse returns the kind of the paths that should carry work. A peer that does not answer is no reason to leave the same-host path.
func (p *paths) inUse() pathKind {
	if len(p.all) > 0 {
		if near := p.all[0]; near.kind == sameHost && (near.lanes > 0 || !errors.Is(near.err, device.ErrLost) && (!near.down() || isTimeout(near.err))) {
			return sameHost
		}
	}
	if p.railsUp() != 0 || p.asked && p.refusesTCP() {
		return rail
	}
	return network
}

// choice is the paths for some memory.
type choice struct {
	least, kind pathKind
	rails       uint64 // of this process
	ports       uint64 // of the peer
	spare       bool
	only        bool // as in place
}

const anyRail = ^uint64(0)

// choose returns the paths for memory that prefers some rails. It takes the others if none of those is up.
func (p *paths) choose(preferred uint64) choice { return p.among(choice{kind: p.inUse()}, preferred) }

// chooseRails is choose for memory that should take a rail although the peer is on this host.
func (p *paths) chooseRails(preferred uint64) choice {
	return p.among(choice{least: rail, kind: rail}, preferred)
}

func (p *paths) among(c choice, preferred uint64) choice {
	c.rails, c.ports, c.spare = preferred, anyRail, true
	if c.kind != rail {
		return c
	}
	up := p.up(false)
	if c.spare = up == 0; c.spare {
		up = p.up(true)
	}
	if up&preferred == 0 {
		c.rails = anyRail
	}
	return c
}

// towards narrows a choice of rails to a place. If no rail leads there, the choice stays, and the peer pins the bytes again.
func (p *paths) towards(c choice, preferred uint64, at place) choice {
	if at.ports == 0 {
		return c
	}
	p.cover(preferred, at.ports)
	for _, local := range [...]uint64{preferred, anyRail} {
		if slices.ContainsFunc(p.all, func(x *path) bool { return x.joins(local, at.ports) && !x.down() }) {
			c.rails, c.ports, c.spare, c.only = local, at.ports, true, at.only
			break
		}
		if !at.firm && c.rails != anyRail {
			break
		}
	}
	return c
}

// has reports whether a path is chosen. Paths of an earlier kind are, since they have a lane only if they are up again.
func (c choice) has(x *path) bool {
	return c.least <= x.kind && x.kind <= c.kind && (x.kind != rail || x.joins(c.rails, c.ports) && (c.spare || !x.spare))
}

// railFailure returns why no rail works, or nil if one may.
func (p *paths) railFailure() error {
	if p.unfit != nil || !p.asked || p.railsUp() != 0 {
		return p.unfit
	}
	var failures []error
	for _, x := range p.all {
		if x.kind == rail && !x.trial {
			failures = append(failures, fmt.Errorf("%s: %w", x.Name, x.err))
		}
	}
	return joinInLine(failures)
}

func joinInLine(list []error) (all error) {
	for _, err := range slices.Backward(list) {
		if all != nil {
			err = fmt.Errorf("%w; %w", err, all)
		}
		all = err
	}
	return all
}

// lost returns an error if the peer is gone from every path of a socket.
func (p *paths) lost(peer string) (err error) {
	for _, x := range p.all {
		if x.lanes > 0 || x.kind != rail && !errors.Is(x.err, device.ErrLost) {
			return nil
		}
		if x.kind != rail {
			err = x.err
		}
	}
	if err == nil {
		err = fmt.Errorf("%s has no address that this process can reach: %w", peer, device.ErrLost)
	}
	return err
}
