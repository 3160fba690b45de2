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

// pathKind ranks the paths. Work uses the first kind that has a path which is not down.
type pathKind uint8

const (
	sameHost pathKind = iota
	rail
	network
	peerGPU // used only for GPU memory; see pool.usesPeer
)

// path is one route to the peer, with its state. A path of kind rail is a pair of RDMA ports. Remote.mu guards it.
type path struct {
	Path         // Dial is nil for a rail, whose control connection uses a network path
	kind         pathKind
	rail         *rails.Rail
	port         int     // rails only: the index of the peer's port
	via          int     // rails only: paths.control at the last dial
	spare        bool    // rails only: used just for bytes that are pinned on its port, unless all other rails are down
	addedByCover bool    // rails only: it was added by paths.cover
	trial        bool    // rails only: an alternative that is tried after the local port's first partner failed
	worked       bool    // rails only: it has passed a test read
	maxLanes     int     // rails only: the maximum number of lanes
	rate         float64 // rails only: the speed of the slower port in bytes per second, or 0 if unknown
	ramp         ramp    // other kinds only: decides the maximum number of lanes

	lanes     int
	dialing   bool
	err       error // the error of the last dial or lane; nil once a lane is open
	blamed    bool  // err came from the path itself, and not from a rail's control connection
	failures  int
	refusals  int // consecutive lanes that the peer's adapter has broken because of a stale grant
	retryAt   time.Duration
	transport string
	bytes     [2]uint64 // the payload bytes moved, indexed by device.Op
}

// down reports whether a path has no lane, and has failed again on its immediate retry.
func (x *path) down() bool { return x.lanes == 0 && x.failures > 1 }

// doubtful reports whether a rail is less likely to connect than the others.
func (x *path) doubtful() bool { return x.trial || x.err != nil && x.blamed }

// paths holds all paths to a peer, and decides which of them carry work.
type paths struct {
	all []*path // the same-host path comes first

	set       *rails.Set // nil without local RDMA
	asked     bool       // the peer's ports are known
	theirs    []rdma.Port
	near      uint64             // a mask of the peer's ports that are near its GPU memory, or 0 if none is preferred
	widened   uint64             // a mask of the local rails for which widen has added paths
	covered   map[[2]uint64]bool // the arguments of earlier calls of cover
	noRailErr error              // why no rail leads to the peer
	worked    bool               // a rail has been connected
	control   int                // the index in Route.Network of the path for control connections
}

// lanesPerPath is the number of lanes on a same-host path, and the initial number on a network path.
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
		p.noRailErr = fmt.Errorf("the peer has no usable RDMA port to connect to %s; run serry doctor there", describe(p.set.Ports()))
	case len(pairs) == 0:
		p.noRailErr = fmt.Errorf("no port here (%s) is on the network of one of the peer's (%s); check SERRY_RDMA_DEVICES and SERRY_RDMA_GID_INDEX on both sides",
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
		spare: p.near != 0 && p.near>>port&1 == 0, maxLanes: rails.Connections(local.Port, remote), rate: min(local.Port.Gbps, remote.Gbps) * 1e9 / 8,
	}
	p.all = append(p.all, x)
	return x
}

// cover adds paths between two sets of ports, given as bit masks. It pairs those ports that have no path to the other set yet.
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
			x.spare, x.addedByCover = true, true
		}
	}
}

// joins reports whether x is a rail from a port in the mask local to a port in the mask remote.
func (x *path) joins(local, remote uint64) bool {
	return x.kind == rail && x.rail.Mask()&local != 0 && remote>>x.port&1 != 0
}

// widen adds trial paths from a local port to all other reachable remote ports, after its first partner has failed. If no rail is up, it
// does so for all local ports.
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

// narrow removes the other trial paths of a local port, once its path x has passed a test read.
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

// up returns a mask of the local rails that have a path which is not down, among either the spare paths or the others.
func (p *paths) up(spare bool) (mask uint64) {
	for _, x := range p.all {
		if x.kind == rail && x.spare == spare && !x.down() {
			mask |= x.rail.Mask()
		}
	}
	return mask
}

// refusesTCP reports whether falling back to TCP is forbidden, because RDMA is forced and has never worked. Once RDMA has worked, the loss
// of all rails is a fault that TCP may cover.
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

// choice describes the set of paths that may carry some bytes.
type choice struct {
	least, kind pathKind
	rails       uint64 // a mask of the allowed local rails
	ports       uint64 // a mask of the allowed remote ports
	spare       bool
	only        bool // the bytes must use one particular port; see place.only
}

const anyRail = ^uint64(0)

// choose returns the paths for memory whose preferred rails are given as a mask. It allows all rails if none of those is up.
func (p *paths) choose(preferred uint64) choice { return p.among(choice{kind: p.inUse()}, preferred) }

// chooseRails is like choose, for memory that should use a rail even though the peer is on this host.
func (p *paths) chooseRails(preferred uint64) choice {
	return p.among(choice{least: rail, kind: rail}, preferred)
}

func (p *paths) among(c choice, preferred uint64) choice {
	c.rails, c.ports, c.spare = preferred, anyRail, true
	if c.kind != rail {
		return c
	}
	up := p.up(false)
	c.spare = up == 0
	if c.spare {
		up = p.up(true)
	}
	if up&preferred == 0 {
		c.rails = anyRail
	}
	return c
}

// towards narrows a choice of rails to those that lead to the ports in at. If none does, it leaves the choice unchanged, and the peer pins
// the bytes on another port too.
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

// has reports whether the choice includes path x. It includes paths of a better kind, which have a lane only if they have recovered.
func (c choice) has(x *path) bool {
	return c.least <= x.kind && x.kind <= c.kind && (x.kind != rail || x.joins(c.rails, c.ports) && (c.spare || !x.spare))
}

// railFailure returns the reason why no rail works, or nil if one may still work.
func (p *paths) railFailure() error {
	if p.noRailErr != nil || !p.asked || p.railsUp() != 0 {
		return p.noRailErr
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

// lost returns an error if no path has a lane, and every socket path has reported the peer gone.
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
