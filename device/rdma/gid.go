package rdma

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
)

// gid is a valid entry of a port's GID table.
type gid struct {
	index int
	value [16]byte
	v2    bool // RoCE v2, which routers forward
}

func (g gid) addr() netip.Addr { return netip.AddrFrom16(g.value).Unmap() }

func (g gid) routable() bool { return g.v2 && !g.addr().IsLinkLocalUnicast() }

// chooseGID returns the entry at index, or the best entry if index is nil. networks are the addresses of this network namespace, which are
// preferred because a container also sees the GIDs of other namespaces. InfiniBand ports get their first entry.
func chooseGID(table []gid, index *int, networks []netip.Prefix) (gid, error) {
	if len(table) == 0 {
		return gid{}, errors.New("no usable GID: the table is empty; give the port's network interface an IP address")
	}
	if index != nil {
		valid := make([]int, len(table))
		for i, g := range table {
			valid[i] = g.index
			if g.index == *index {
				return g, nil
			}
		}
		return gid{}, fmt.Errorf("no usable GID at index %d; choose one of %v, or unset SERRY_RDMA_GID_INDEX, MC_GID_INDEX and NCCL_IB_GID_INDEX", *index, valid)
	}
	rank := func(g gid) (r int) {
		_, ours := networkOf(g.addr(), networks)
		for _, good := range []bool{g.v2, g.routable(), ours && g.v2, g.addr().Is4()} {
			r *= 2
			if good {
				r++
			}
		}
		return r
	}
	return slices.MinFunc(table, func(a, b gid) int { return cmp.Or(rank(b)-rank(a), a.index-b.index) }), nil
}

// inRange returns the entries in cfg.AddressRange, or all if the port has none there or an index is given.
func inRange(table []gid, cfg Config) []gid {
	inside := slices.DeleteFunc(slices.Clone(table), func(g gid) bool { return !cfg.AddressRange.Contains(g.addr()) })
	if len(inside) == 0 || cfg.GIDIndex != nil {
		return table
	}
	return inside
}

// findGID returns the current entry that corresponds to one chosen earlier, or else chooses a new one. Entries disappear while the link is
// down, and may return at another index.
func findGID(table []gid, earlier gid, index *int, networks func() []netip.Prefix) (gid, error) {
	if i := slices.IndexFunc(table, func(g gid) bool { return g.value == earlier.value && g.v2 == earlier.v2 }); i >= 0 && index == nil {
		return table[i], nil
	}
	g, err := chooseGID(table, index, networks())
	if err == nil && index == nil && earlier.routable() && !g.routable() {
		return gid{}, fmt.Errorf("no usable GID: the port has lost its address %v; give its network interface an IP address", earlier.addr())
	}
	return g, err
}

// networkOf returns addr with the prefix length of its network. If addr is not in networks, it returns the full length and false.
func networkOf(addr netip.Addr, networks []netip.Prefix) (netip.Prefix, bool) {
	if i := slices.IndexFunc(networks, func(p netip.Prefix) bool { return p.Addr() == addr }); i >= 0 {
		return networks[i], true
	}
	return netip.PrefixFrom(addr, addr.BitLen()), false
}
