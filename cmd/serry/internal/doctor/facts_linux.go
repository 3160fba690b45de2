package doctor

import (
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
)

// readLimits reads the soft resource limits. The Go runtime has already raised the limit on open files to the hard limit, as it does in a
// rank.
func readLimits(f *checks.Facts) {
	for resource, value := range map[int]*uint64{unix.RLIMIT_NOFILE: &f.OpenFiles, unix.RLIMIT_AS: &f.AddressSpace,
		unix.RLIMIT_FSIZE: &f.FileSize, unix.RLIMIT_MEMLOCK: &f.Memlock} {
		limit := unix.Rlimit{Cur: checks.Unlimited}
		_ = unix.Getrlimit(resource, &limit)
		*value = limit.Cur
	}
}

// kernelIsOld reports whether the kernel is older than Linux 5.12, which can register a dma-buf for RDMA, and copies pinned pages at a
// fork.
func kernelIsOld() bool {
	var name unix.Utsname
	var major, minor int
	_ = unix.Uname(&name)
	_, _ = fmt.Sscanf(unix.ByteSliceToString(name.Release[:]), "%d.%d", &major, &minor)
	return major < 5 || major == 5 && minor < 12
}

// interfaceOf describes the interface that has an address, and returns its subnet. The result is empty if there is none.
func interfaceOf(ip netip.Addr) (checks.Interface, string) {
	family := netlink.FAMILY_V6
	if ip.Is4() {
		family = netlink.FAMILY_V4
	}
	addresses, _ := netlink.AddrList(nil, family)
	at := slices.IndexFunc(addresses, func(a netlink.Addr) bool { return a.IP.Equal(ip.AsSlice()) })
	if at < 0 {
		return checks.Interface{}, ""
	}
	link, err := netlink.LinkByIndex(addresses[at].LinkIndex)
	if err != nil {
		return checks.Interface{}, ""
	}
	attrs := link.Attrs()
	setting := func(name string) int {
		const dir = "/proc/sys/net/ipv4/conf"
		return max(readInt(filepath.Join(dir, "all", name)), readInt(filepath.Join(dir, attrs.Name, name)))
	}
	i := checks.Interface{Name: attrs.Name, MTU: attrs.MTU, ARPIgnore: setting("arp_ignore"), ARPAnnounce: setting("arp_announce"),
		ARPFilter: setting("arp_filter"), RPFilter: setting("rp_filter")}
	routes, _ := netlink.RouteListFiltered(family, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	i.Gateway = slices.ContainsFunc(routes, func(r netlink.Route) bool {
		return r.LinkIndex == attrs.Index && (r.Gw != nil || r.Via != nil) ||
			slices.ContainsFunc(r.MultiPath, func(hop *netlink.NexthopInfo) bool { return hop.LinkIndex == attrs.Index })
	})
	rules, _ := netlink.RuleList(family)
	i.OwnTable = slices.ContainsFunc(rules, func(r netlink.Rule) bool { return r.Src != nil && r.Src.Contains(ip.AsSlice()) })
	if attrs.MasterIndex != 0 {
		master, err := netlink.LinkByIndex(attrs.MasterIndex)
		i.OwnTable = i.OwnTable || err == nil && master.Type() == "vrf"
	}
	bits, _ := addresses[at].Mask.Size()
	return i, netip.PrefixFrom(ip, bits).Masked().String()
}
