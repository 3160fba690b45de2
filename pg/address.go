package pg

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
	"github.com/serry-project/serry/internal/route"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/rendezvous"
)

// A rank listens on its route to the rendezvous. That route is loopback on the host that serves the store if the host's name
// resolves to loopback, and a store in a file has no route at all. Such a rank listens on loopback for as long as all ranks that
// it knows of are on its own host. Once it sees one on another host, it starts over on an address that this rank can reach.

// chooseAddress sets Config.Listen if the default would be loopback and the ranks known so far need another address. invited are
// the addresses in the invitations.
func (w *World) chooseAddress(ctx context.Context, st rendezvous.Store, id *identity, invited [][]byte) {
	if own, port, err := net.SplitHostPort(w.cfg.Via); err == nil && port == "0" {
		w.cfg.Listen = own // port 0 names no rendezvous, but this process's own address
	}
	if w.cfg.Listen != "" || w.cfg.Endpoint != nil {
		return
	}
	if w.cfg.Via != "" {
		if ip, err := route.To(w.cfg.Via); err != nil || !ip.IsLoopback() {
			return // mesh.Open reports the error
		}
	}
	known := invited
	if len(known) == 0 {
		known = make([][]byte, min(id.capacity, fault.MaxSlots))
		lookUp(ctx, id.in(st), known)
	}
	if ip, err := externalAddress(parseAddrs(known)); err == nil && ip.IsValid() {
		w.cfg.Listen = ip.String()
	}
}

// externalAddress returns a local address that the given ranks can reach, or the zero Addr if loopback will do.
func externalAddress(ranks []*mesh.Address) (netip.Addr, error) {
	self, err := host.Identity()
	if err != nil {
		return netip.Addr{}, err
	}
	remote := func(a *mesh.Address) bool { return a.BootID != self.BootID || a.NetNS != self.NetNS }
	for _, wantRemote := range []bool{true, false} { // the route to another host is the better guide
		for _, a := range ranks {
			if remote(a) != wantRemote || onLoopback(a) {
				continue
			}
			if ip, err := route.To(a.TCP[0]); err == nil && !ip.IsLoopback() {
				return ip, nil
			}
		}
	}
	if slices.ContainsFunc(ranks, remote) {
		return route.External()
	}
	return netip.Addr{}, nil
}

// awaitReachable replaces the loopback addresses among those of the initial ranks, if these are on several hosts. It waits for
// the other ranks to publish better ones. If this rank's own is loopback, it returns an error that makes Join start over.
func (w *World) awaitReachable(ctx context.Context, st rendezvous.Store, addrs [][]byte) error {
	ranks := parseAddrs(addrs)
	if len(ranks) != len(addrs) {
		return nil // meet reports the unreadable address
	}
	self := ranks[w.slot]
	far := slices.IndexFunc(ranks, func(a *mesh.Address) bool {
		return a.Host != self.Host && (a.BootID != self.BootID || a.NetNS != self.NetNS)
	})
	if far < 0 {
		return nil
	}
	if onLoopback(self) {
		why := fmt.Sprintf("the interface or address is set to %q", w.cfg.Listen)
		if w.cfg.Endpoint != nil {
			why = "the shared endpoint was opened at " + w.cfg.Endpoint.Addr()
		} else if w.cfg.Listen == "" {
			_, err := externalAddress(ranks)
			if err == nil {
				return &elsewhere{why: "other hosts cannot reach a loopback address"}
			}
			why = err.Error()
		}
		return &unlike{fmt.Sprintf("rank %d listens on loopback, which rank %d on another host (%s) cannot reach: %s; "+
			"set SERRY_SOCKET_IFNAME to an interface that connects the hosts", w.slot, far, ranks[far].Hostname, why)}
	}
	for r, a := range ranks {
		for onLoopback(a) {
			select {
			case <-ctx.Done():
				return fmt.Errorf("rank %d on %s still listens on loopback, which other hosts cannot reach: %w", r, a.Hostname, ctx.Err())
			case <-time.After(20 * time.Millisecond):
			}
			now, err := st.Get(ctx, rankKey(r))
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
