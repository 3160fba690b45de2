package bootstrap

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/localaddr"
	"github.com/serry-project/serry/mesh"
)

// A rank listens on the address through which it reaches the rendezvous. On the host that serves the store, that address is loopback if the
// host's name resolves to loopback. With a store in a file, there is no such address at all. In both cases the rank listens on loopback for
// as long as all ranks that it knows of are on its own host. Once it learns of a rank on another host, it starts over with an address that
// the other rank can reach. If its launcher expects further hosts, it takes such an address at once.

// ListenAddress returns the address to listen on. That is normally listen. But if listen is empty, the default would be loopback, and a
// known rank could not reach that, it returns another address. via is pg.Config.Via.
func (t *Target) ListenAddress(ctx context.Context, listen, via string) string {
	if own, port, err := net.SplitHostPort(via); err == nil && port == "0" {
		listen = own // with port 0, via is not a rendezvous, but this process's own address
	}
	if listen != "" {
		return listen
	}
	if via != "" {
		if ip, err := localaddr.To(via); err != nil || !ip.IsLoopback() {
			return "" // mesh.Open reports the error
		}
	}
	known := t.invited
	if len(known) == 0 {
		known = make([][]byte, min(t.Capacity, fault.MaxSlots))
		lookUp(ctx, t.own, known)
	}
	if ip, err := externalAddress(parseAddrs(known)); err == nil && ip.IsValid() {
		return ip.String()
	}
	if t.expectsHosts && !namesLoopback(via) {
		if ip, err := localaddr.External(); err == nil {
			return ip.String()
		}
	}
	return ""
}

// namesLoopback reports whether an address means loopback on every host, unlike a host's own name.
func namesLoopback(addr string) bool {
	name, _, _ := net.SplitHostPort(addr)
	ip, err := netip.ParseAddr(name)
	return name == "localhost" || err == nil && ip.IsLoopback()
}

// externalAddress returns a local address that the given ranks can reach, or the zero Addr if loopback is sufficient.
func externalAddress(ranks []*mesh.Address) (netip.Addr, error) {
	self, err := host.Identity()
	if err != nil {
		return netip.Addr{}, err
	}
	remote := func(a *mesh.Address) bool { return a.BootID != self.BootID || a.NetNS != self.NetNS }
	for _, wantRemote := range []bool{true, false} { // prefer the route to a rank on another host, and only then use the address of a rank on this one
		for _, a := range ranks {
			if remote(a) != wantRemote || onLoopback(a) {
				continue
			}
			if ip, err := localaddr.To(a.TCP[0]); err == nil && !ip.IsLoopback() {
				return ip, nil
			}
		}
	}
	if slices.ContainsFunc(ranks, remote) {
		return localaddr.External()
	}
	return netip.Addr{}, nil
}

// awaitReachable handles initial ranks that are on several hosts, but have published loopback addresses. It waits until those ranks have
// published reachable ones. If this rank's own address is loopback, it returns an error that makes Join start over.
func (f *Founder) awaitReachable(ctx context.Context, addrs [][]byte) error {
	ranks := parseAddrs(addrs)
	if len(ranks) != len(addrs) {
		return nil // meet reports the unreadable address
	}
	self := ranks[f.Rank]
	far := slices.IndexFunc(ranks, func(a *mesh.Address) bool {
		return a.Host != self.Host && (a.BootID != self.BootID || a.NetNS != self.NetNS)
	})
	if far < 0 {
		return nil
	}
	if onLoopback(self) {
		why := f.Pinned
		if why == "" {
			_, err := externalAddress(ranks)
			if err == nil {
				return &Restart{Why: "other hosts cannot reach a loopback address"}
			}
			why = err.Error()
		}
		return &Mismatch{fmt.Sprintf("rank %d listens on loopback, which rank %d on another host (%s) cannot reach: %s; "+
			"set SERRY_SOCKET_IFNAME to an interface that connects the hosts", f.Rank, far, ranks[far].Hostname, why)}
	}
	for r, a := range ranks {
		for onLoopback(a) {
			select {
			case <-ctx.Done():
				return fmt.Errorf("rank %d on %s still listens on loopback, which other hosts cannot reach: %w", r, a.Hostname, ctx.Err())
			case <-time.After(20 * time.Millisecond):
			}
			now, err := f.Target.own.Get(ctx, rankKey(r))
			if err == nil && !bytes.Equal(now, addrs[r]) {
				addrs[r] = now
				a, err = mesh.ParseAddr(now)
			}
			if err != nil {
				return fmt.Errorf("rank %d: %w", r, err)
			}
		}
	}
	return nil
}

// parseAddrs decodes addresses and skips those that are missing or unreadable.
func parseAddrs(addrs [][]byte) (parsed []*mesh.Address) {
	for _, b := range addrs {
		if a, err := mesh.ParseAddr(b); err == nil && len(a.TCP) > 0 {
			parsed = append(parsed, a)
		}
	}
	return parsed
}

func onLoopback(a *mesh.Address) bool {
	if len(a.TCP) == 0 {
		return false
	}
	at, err := netip.ParseAddrPort(a.TCP[0])
	return err == nil && at.Addr().IsLoopback()
}
