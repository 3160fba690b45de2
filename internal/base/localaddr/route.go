// Package localaddr finds the local address at which other hosts can reach this one.
package localaddr

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"
)

const lookupTimeout = 2 * time.Second

// To returns the source address of the route to target ("host:port"). It sends no packet to the target.
func To(target string) (netip.Addr, error) {
	c, err := net.DialTimeout("udp", target, 5*lookupTimeout)
	if err != nil {
		return netip.Addr{}, err
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap(), nil
}

// External returns the best guess at a reachable address when there is no route to follow: the address of the host name if
// that belongs to an interface, otherwise that of the first interface that is up. Container bridges come last.
func External() (netip.Addr, error) {
	local, err := interfaceAddrs()
	if err != nil {
		return netip.Addr{}, err
	}
	if len(local) == 0 {
		return netip.Addr{}, errors.New("no network interface other than loopback has an address")
	}
	if name, err := os.Hostname(); err == nil {
		named := lookup(name)
		if i := slices.IndexFunc(local, func(a netip.Addr) bool { return slices.Contains(named, a) }); i >= 0 {
			return local[i], nil
		}
	}
	return local[0], nil
}

var bridgePrefixes = []string{"docker", "br-", "virbr", "cni", "podman", "lxc", "lxd"}

// interfaceAddrs lists the addresses that other hosts may reach, best first.
func interfaceAddrs() ([]netip.Addr, error) {
	all, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	var v4, v6, bridges []netip.Addr
	for _, ifi := range all {
		if ifi.Flags&net.FlagUp == 0 || ifi.Flags&net.FlagLoopback != 0 {
			continue
		}
		bridge := slices.ContainsFunc(bridgePrefixes, func(p string) bool { return strings.HasPrefix(ifi.Name, p) })
		addrs, _ := ifi.Addrs() // the interface may have just disappeared
		for _, a := range addrs {
			p, err := netip.ParsePrefix(a.String())
			switch ip := p.Addr(); {
			case err != nil || !ip.IsGlobalUnicast():
			case bridge:
				bridges = append(bridges, ip)
			case ip.Is4():
				v4 = append(v4, ip)
			default:
				v6 = append(v6, ip)
			}
		}
	}
	return slices.Concat(v4, v6, bridges), nil
}

// LoopbackAlias reports whether host is a name, other than localhost, that resolves only to loopback here. Debian maps a
// host's own name that way, while other hosts resolve the same name to a real address.
func LoopbackAlias(host string) bool {
	name := strings.ToLower(strings.TrimSuffix(host, "."))
	if _, err := netip.ParseAddr(host); err == nil || name == "" || strings.HasPrefix(name, "localhost") ||
		strings.HasSuffix(name, ".localhost") || name == "ip6-localhost" || name == "ip6-loopback" {
		return false
	}
	ips := lookup(host)
	return len(ips) > 0 && !slices.ContainsFunc(ips, func(a netip.Addr) bool { return !a.IsLoopback() })
}

func lookup(host string) []netip.Addr {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	ips, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // an unknown name has no addresses
	for i := range ips {
		ips[i] = ips[i].Unmap()
	}
	return ips
}
