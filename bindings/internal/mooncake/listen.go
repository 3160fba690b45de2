package mooncake

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/base/localaddr"
)

// everywhere stands for all addresses of this host, IPv4 and IPv6.
const everywhere = "0.0.0.0"

const lookupTimeout = 2 * time.Second

// splitName splits "host", "host:port", "[IPv6]:port" or a bare IPv6 address. The port is 0 if there is none. vLLM writes a peer as
// "IPv6:port" without brackets, which may also be a valid IPv6 address. With wantPort, the last part of such a name is read as a port.
func splitName(name string, wantPort bool) (host string, port int) {
	name = strings.TrimSpace(name)
	_, err := netip.ParseAddr(name)
	if colon := strings.LastIndexByte(name, ':'); colon >= 0 && (err != nil || wantPort) {
		host := strings.Trim(name[:colon], "[]")
		_, notAddress := netip.ParseAddr(host)
		if n, err := strconv.ParseUint(name[colon+1:], 10, 16); err == nil && (notAddress == nil || !strings.Contains(host, ":")) {
			return host, int(n)
		}
	}
	return strings.Trim(name, "[]"), 0
}

// badPort reports whether a host from splitName still ends in something that was meant as a port.
func badPort(host string) bool {
	_, err := netip.ParseAddr(host)
	return err != nil && strings.Contains(host, ":")
}

func joinName(host string, port int) string { return net.JoinHostPort(host, strconv.Itoa(port)) }

func isWildcard(host string) bool {
	a, err := netip.ParseAddr(host)
	return host == "" || err == nil && a.IsUnspecified()
}

// localAddress resolves host, and returns one of its addresses that belongs to this machine, IPv4 if possible. It returns the zero Addr if
// none does.
func localAddress(ctx context.Context, host string) (netip.Addr, error) {
	a, err := netip.ParseAddr(host) // tried first, because the resolver would drop an IPv6 zone
	all := []netip.Addr{a}
	if badPort(host) {
		return netip.Addr{}, fmt.Errorf("%q has no valid port", host)
	} else if err != nil {
		if all, err = net.DefaultResolver.LookupNetIP(ctx, "ip", host); err != nil {
			return netip.Addr{}, err
		}
	}
	for i := range all {
		all[i] = all[i].Unmap()
	}
	slices.SortFunc(all, netip.Addr.Compare)
	for _, a := range all {
		c, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(a, 0)))
		if err == nil {
			_ = c.Close()
		}
		if !errors.Is(err, syscall.EADDRNOTAVAIL) && !errors.Is(err, syscall.EAFNOSUPPORT) {
			return a, nil
		}
	}
	return netip.Addr{}, nil
}

// bindFor returns the address to listen on, for an engine that its peers know as host. If host is not an address of this machine, as behind
// NAT, it returns the wildcard address.
func bindFor(ctx context.Context, host string) (string, error) {
	if isWildcard(host) || localaddr.LoopbackAlias(host) {
		return everywhere, nil
	}
	a, err := localAddress(ctx, host)
	if err != nil {
		return "", fmt.Errorf("%w; give an address of this host as the local host name, or set MC_TCP_BIND_ADDRESS", err)
	}
	if !a.IsValid() {
		return everywhere, nil
	}
	return a.String(), nil
}

// bindForPublished is like bindFor, for an engine whose name is published in the metadata server at the address server. That name need not
// be a host name, so the fallback is the local address that routes to the server. If that is loopback, it says nothing about where peers
// are, and the engine listens on all addresses unless its name is a loopback address too.
func bindForPublished(ctx context.Context, host, server string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	named, _ := localAddress(ctx, host)
	if named.IsValid() && !named.IsLoopback() && !named.IsUnspecified() {
		return named.String(), nil
	}
	routed, err := localaddr.To(server)
	if routed.IsLoopback() && (!named.IsLoopback() || localaddr.LoopbackAlias(host)) {
		return everywhere, err
	}
	return routed.String(), err
}

// bindPort calls bind with the ports from low to high, beginning at a random one, until one is free.
func bindPort[T any](low, high int, bind func(port int) (T, error)) (v T, err error) {
	if low > high {
		return v, fmt.Errorf("MC_MIN_RPC_PORT (%d) is above MC_MAX_RPC_PORT (%d)", low, high)
	}
	n := high - low + 1
	first := fork.Rand.IntN(n)
	for i := range n {
		v, err = bind(low + (first+i)%n)
		if !errors.Is(err, syscall.EADDRINUSE) {
			return v, err
		}
	}
	if n > 1 {
		err = fmt.Errorf("all ports from %d to %d are in use; widen MC_MIN_RPC_PORT and MC_MAX_RPC_PORT (an engine needs two): %w", low, high, syscall.EADDRINUSE)
	}
	return v, err
}
