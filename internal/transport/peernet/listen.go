package peernet

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/base/localaddr"
)

// listenTCP opens the listener for one entry of Config.Listen.
func listenTCP(ctx context.Context, spec, via string) (net.Listener, error) {
	at, err := listenHost(strings.TrimSpace(spec), via)
	if err != nil {
		return nil, err
	}
	lc := net.ListenConfig{Control: fork.Control, KeepAliveConfig: keepAlive}
	l, err := lc.Listen(ctx, "tcp", at)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("%w; stop the process that has the port, or choose another (port 0 picks a free one)", err)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return nil, fmt.Errorf("%w; no interface of this host has that address", err)
	}
	return l, err
}

// advertised returns the address at which peers reach a listener. For a wildcard listener that is a guess.
func advertised(l net.Listener, via string) string {
	at := l.Addr().(*net.TCPAddr).AddrPort()
	if !at.Addr().IsUnspecified() {
		return l.Addr().String()
	}
	ip, err := localaddr.To(via)
	if via == "" || err != nil {
		if ip, err = localaddr.External(); err != nil {
			ip = netip.AddrFrom4([4]byte{127, 0, 0, 1})
		}
	}
	return netip.AddrPortFrom(ip, at.Port()).String()
}

// railsOf returns the listeners' addresses with the prefix lengths of their subnets, or nil if there is only one listener.
func railsOf(listeners []string) (rails []netip.Prefix) {
	if len(listeners) < 2 {
		return nil
	}
	local, _ := net.InterfaceAddrs() // without them, the kernel chooses all source addresses
	for _, l := range listeners {
		at, _ := netip.ParseAddrPort(l)
		for _, a := range local {
			if subnet, err := netip.ParsePrefix(a.String()); err == nil && subnet.Contains(at.Addr()) {
				rails = append(rails, netip.PrefixFrom(at.Addr(), subnet.Bits()))
				break
			}
		}
	}
	return rails
}

// sourceFor returns the local address from which to dial to, which is the peer's i-th address. If several local addresses are in its
// subnet, they are used in turn, because the kernel would always pick the same. Otherwise it returns the zero Addr, and the kernel chooses.
func sourceFor(rails []netip.Prefix, to netip.Addr, i int) netip.Addr {
	near := slices.DeleteFunc(slices.Clone(rails), func(r netip.Prefix) bool { return !r.Contains(to) })
	if len(near) < 2 {
		return netip.Addr{}
	}
	return near[i%len(near)].Addr()
}

// CheckListen returns why an entry of Config.Listen cannot be used. It may look up a host name, but does not listen.
func CheckListen(listen string) error {
	_, err := listenHost(listen, "")
	return err
}

// listenHost returns the "host:port" to listen on. listen is a host or an interface name, with an optional port. If it has no host, the
// result has the local address of the route to via, or else the loopback address.
func listenHost(listen, via string) (string, error) {
	port := "0"
	if h, p, err := net.SplitHostPort(listen); err == nil {
		listen, port = h, p
	}
	listen = strings.Trim(listen, "[]")
	switch {
	case listen != "":
		ifi, err := matchInterface(listen)
		if err != nil {
			return "", InterfaceError{err}
		}
		if ifi != nil {
			a, err := interfaceAddr(ifi)
			if err != nil {
				return "", err
			}
			return net.JoinHostPort(a, port), nil
		}
		if _, err := netip.ParseAddr(listen); err != nil {
			if ips, err := net.LookupHost(listen); err != nil || len(ips) == 0 {
				dns, _ := errors.AsType[*net.DNSError](err)
				err = fmt.Errorf("%q is neither a network interface nor a host name; check SERRY_SOCKET_IFNAME, GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME: %w", listen, err)
				if dns != nil && dns.IsTimeout {
					return "", err
				}
				return "", InterfaceError{err}
			}
		}
		return net.JoinHostPort(listen, port), nil
	case via != "":
		ip, err := localaddr.To(via)
		if err != nil {
			return "", fmt.Errorf("no route to the rendezvous at %s: %w", via, err)
		}
		return net.JoinHostPort(ip.String(), port), nil
	}
	return net.JoinHostPort("127.0.0.1", port), nil
}

// matchInterface returns the interface that spec selects. spec is a name, or a list in NCCL's syntax: comma-separated prefixes, of which
// the first that matches wins. A leading = requires whole names, and a leading ^ selects an interface that is not listed. The result is
// nil, nil if nothing matches and spec may be a host name.
func matchInterface(spec string) (*net.Interface, error) {
	if ifi, err := net.InterfaceByName(spec); err == nil {
		return ifi, nil
	}
	names, not := strings.CutPrefix(spec, "^")
	names, whole := strings.CutPrefix(names, "=")
	all, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("listing the interfaces: %w", err)
	}
	match := func(ifi *net.Interface, name string) bool {
		if whole {
			return ifi.Name == name
		}
		return name != "" && strings.HasPrefix(ifi.Name, name)
	}
	usable := func(ifi *net.Interface) bool {
		_, err := interfaceAddr(ifi)
		return err == nil && ifi.Flags&net.FlagUp != 0
	}
	list := strings.Split(names, ",")
	if not {
		for _, loopback := range []net.Flags{0, net.FlagLoopback} { // loopback is the last resort
			for i := range all {
				excluded := slices.ContainsFunc(list, func(n string) bool { return match(&all[i], n) })
				if !excluded && all[i].Flags&net.FlagLoopback == loopback && usable(&all[i]) {
					return &all[i], nil
				}
			}
		}
		return nil, fmt.Errorf("%q excludes every interface that is up and has an address", spec)
	}
	for _, n := range list {
		for i := range all {
			if match(&all[i], n) && usable(&all[i]) {
				return &all[i], nil
			}
		}
	}
	if whole || len(list) > 1 {
		return nil, fmt.Errorf("no interface that is up and has an address matches %q", spec)
	}
	return nil, nil
}

// interfaceAddr returns the interface's address that peers are most likely to reach: IPv4 first, and link-local IPv6 last.
func interfaceAddr(ifi *net.Interface) (string, error) {
	addrs, err := ifi.Addrs()
	if err != nil {
		return "", fmt.Errorf("addresses of %s: %w", ifi.Name, err)
	}
	best, rank := "", 0
	for _, a := range addrs {
		n, ok := a.(*net.IPNet)
		if !ok {
			continue
		}
		s, r := n.IP.String(), 2
		switch {
		case n.IP.IsLinkLocalUnicast() && n.IP.To4() == nil:
			s, r = s+"%"+ifi.Name, 1
		case n.IP.To4() != nil:
			r = 3
		}
		if r > rank {
			best, rank = s, r
		}
	}
	if best == "" {
		return "", fmt.Errorf("interface %s has no address", ifi.Name)
	}
	return best, nil
}

// hostOfDir returns the Address.Host for processes that share a socket directory.
func hostOfDir(boot, dir string) (uint64, error) {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return 0, fmt.Errorf("socket directory %s: %w", dir, err)
	}
	return hostHash(boot, "dir", uint64(st.Dev), st.Ino), nil
}

// sweep removes the sockets that killed processes have left in dir. A socket is stale if it refuses connections and is more than a minute
// old, so that its owner cannot still be starting.
func sweep(dir string) {
	names, _ := filepath.Glob(dir + "/serry-*")
	for _, name := range names {
		if st, err := os.Lstat(name); err != nil || st.Mode().Type() != os.ModeSocket || time.Since(st.ModTime()) < time.Minute {
			continue
		}
		d := net.Dialer{Timeout: time.Second, Control: fork.Control}
		c, err := d.Dial("unix", name)
		if err == nil {
			c.Close()
		} else if errors.Is(err, syscall.ECONNREFUSED) {
			_ = os.Remove(name)
		}
	}
}
