package catalog

import (
	"net/netip"
	"slices"
	"strings"
)

// locality caches which memory segments are on a client's host, for Policy.PreferLocal.
type locality struct {
	machine  uint64 // as Owner.host
	rebuilds int    // the value of placer.rebuilds for which local is valid
	local    []bool // parallel to placer.views; nil if no segment is local
}

// SetHost records the client's machine, in the form that Owners.Attach takes.
func (cl *Client) SetHost(host uint64) { cl.locality.machine = host }

// localTo marks the memory on a client's host. As in Mooncake, that is the memory whose name has the same
// host part as the client's. If there is none, it is the memory on the client's machine.
func (p *placer) localTo(cl *Client) []bool {
	l := &cl.locality
	if l.rebuilds == p.rebuilds {
		return l.local
	}
	host := hostPart(cl.name)
	address, _ := netip.ParseAddr(host)
	loopback := host == "localhost" || address.IsLoopback()
	named, beside := make([]bool, len(p.segments)), make([]bool, len(p.segments))
	for i, s := range p.segments {
		if s.open() && s.Name != cl.name {
			beside[i] = s.owner.host == l.machine
			named[i] = hostPart(s.Name) == host && (beside[i] || !loopback)
		}
	}
	l.rebuilds, l.local = p.rebuilds, nil
	if slices.Contains(named, true) {
		l.local = named
	} else if slices.Contains(beside, true) {
		l.local = beside
	}
	return l.local
}

// hostPart returns a name without its ":port".
func hostPart(name string) string {
	if i := strings.LastIndexByte(name, ':'); i >= 0 {
		name = name[:i]
	}
	return strings.Trim(name, "[]")
}
