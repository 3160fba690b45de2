package rma

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/rails"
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
	Path  // a rail has no Dial: its control connection takes a network path
	kind  pathKind
	rail  *rails.Rail
	port  int  // of a rail: the index of the peer's
	via   int  // of a rail: paths.control at its last dial
	spare bool // of a rail: it ends far from the peer's GPU memory, and is used only while all other rails are down

	lanes     int
	dialing   bool
	err       error // of the last dial or lane; nil once a lane is open
	failures  int
	refusals  int // lanes in a row that the peer's adapter has broken because of a grant
	retryAt   time.Duration
	transport string
	bytes     [2]uint64 // by device.Op
}

// down reports whether a path has failed, and failed again when it was tried at once.
func (x *path) down() bool { return x.lanes == 0 && x.failures > 1 }

// paths decides which of the ways to a peer carry work.
type paths struct {
	all []*path // the same-host one first

	set     *rails.Set // nil without local RDMA
	asked   bool       // the peer's ports are known
	unfit   error      // why no rail leads to the peer
	worked  bool       // a rail has been connected
	control int        // index in Route.Network of the path for control connections
}

func (p *paths) init(route Route, set *rails.Set) {
	if route.SameHost != nil {
		p.all = append(p.all, &path{Path: *route.SameHost, kind: sameHost})
	}
	for _, x := range route.Network {
		p.all = append(p.all, &path{Path: x, kind: network})
	}
	p.set, p.asked = set, set == nil
}

// addRails pairs the peer's ports with the local ones. If the peer has GPU memory, the ports near that are preferred.
func (p *paths) addRails(theirs []rdma.Port, near uint64) {
	p.asked = true
	pairs := rails.PairsWith(p.set.Ports(), theirs, near)
	preferred := len(pairs)
	for _, pair := range rails.Pairs(p.set.Ports(), theirs) {
		if !slices.Contains(pairs, pair) {
			pairs = append(pairs, pair)
		}
	}
	for i, pair := range pairs {
		local := p.set.Rails()[pair.Local]
		name := rails.Name(local.Port) + " -> " + rails.Name(theirs[pair.Remote])
		p.all = append(p.all, &path{Path: Path{Name: name}, kind: rail, rail: local, port: pair.Remote, spare: preferred > 0 && i >= preferred})
	}
	switch {
	case len(theirs) == 0:
		p.unfit = fmt.Errorf("the peer has no usable RDMA port to connect to %s; run serry doctor there", describe(p.set.Ports()))
	case len(pairs) == 0:
		p.unfit = fmt.Errorf("no port here (%s) is on the network of one of the peer's (%s); check SERRY_RDMA_DEVICES and SERRY_RDMA_GID_INDEX on both sides",
			describe(p.set.Ports()), describe(theirs))
	}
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
	kind  pathKind
	rails uint64
	spare bool
}

const anyRail = ^uint64(0)

// choose returns the paths for memory that prefers some rails. It takes the others if none of those is up.
func (p *paths) choose(preferred uint64) choice {
	c := choice{kind: p.inUse(), rails: preferred, spare: true}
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

// has reports whether a path is chosen. Paths of an earlier kind are, since they have a lane only if they are up again.
func (c choice) has(x *path) bool {
	return x.kind <= c.kind && (x.kind != rail || x.rail.Mask()&c.rails != 0 && (c.spare || !x.spare))
}

// railFailure returns why no rail works, or nil if one may.
func (p *paths) railFailure() error {
	if p.unfit != nil || !p.asked || p.railsUp() != 0 {
		return p.unfit
	}
	var failures []error
	for _, x := range p.all {
		if x.kind == rail {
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
