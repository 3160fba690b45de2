package master

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/rpc"
)

// reportBatch is how many reports the catalog gets at once.
const reportBatch = 32

// decodeReports decodes as many reports as fit into buffer, and returns them. It stops before a malformed one.
func decodeReports(d *codec.Decoder, buffer []protocol.Message) []protocol.Message {
	for n := range buffer {
		if len(d.Rest) == 0 {
			return buffer[:n]
		}
		buffer[n].Decode(d)
		if d.Bad {
			return buffer[:n]
		}
	}
	return buffer
}

// hostOf returns a number that is equal for the peers on one machine.
func hostOf(s *peernet.Stream) uint64 { return s.Peer.Network ^ xxhash.Sum64String(s.Peer.Hostname) }

// serveOwner passes the reports of an owner to the catalog.
func (l *leader) serveOwner(s *peernet.Stream) {
	conn := rpc.NewConn(s.Conn)
	out := rpc.NewOutbox(conn)
	defer out.Close()
	var w *catalog.Owner
	if !l.refusals.admits(s, l.cfg.Log) || out.OfferMirror(s) != nil || l.with(func(c *catalog.Catalog) {
		w = c.Owners.Attach(out, s.Peer.Encode(), hostOf(s), s.Peer.Hostname, protocol.MinorOf(s))
		w.SetName(s.Peer.Name)
	}) != nil {
		return
	}
	var buffer [reportBatch]protocol.Message
	var problem error
	for problem == nil {
		_, body, err := conn.ReadFrame()
		if err != nil {
			break
		}
		d := codec.Decoder{Rest: body}
		if l.with(func(c *catalog.Catalog) {
			for len(d.Rest) > 0 && problem == nil {
				problem = c.Owners.HandleAll(w, decodeReports(&d, buffer[:]))
				if problem == nil && d.Bad {
					problem = rpc.ErrFrame
				}
			}
			l.broadcast()
		}) != nil {
			return
		}
	}
	if problem != nil {
		l.cfg.Log.Warn("disconnecting an owner of segments", "owner", s.Peer.Name, "reason", problem)
	}
	_ = l.with(func(c *catalog.Catalog) {
		c.Owners.Detach(w)
		l.broadcast()
	})
}

// prober watches the owners of segments that are away, and tells the catalog when it has proof that one has exited.
type prober struct {
	leader *leader
	probes map[string]context.CancelFunc // keyed by the owner's address
}

func (p *prober) watch(away []*ledger.Segment) {
	if len(away) == 0 && len(p.probes) == 0 {
		return
	}
	wanted := map[string]context.CancelFunc{}
	for _, s := range away {
		address := string(s.Owner)
		if wanted[address] == nil && p.probes[address] == nil {
			wanted[address] = p.start(s.Owner)
		} else if wanted[address] == nil {
			wanted[address] = p.probes[address]
		}
	}
	for address, cancel := range p.probes {
		if wanted[address] == nil {
			cancel()
		}
	}
	p.probes = wanted
}

func (p *prober) start(owner []byte) context.CancelFunc {
	l := p.leader
	ctx, cancel := context.WithCancel(l.ctx)
	address, err := peernet.ParseAddress(owner)
	if err != nil || !l.canReach(address) {
		return cancel
	}
	l.running.Go(func() {
		defer bug.Caught()
		if l.awaitExit(ctx, address) {
			_ = l.with(func(c *catalog.Catalog) {
				c.Owners.Dead(owner)
				l.broadcast()
			})
		}
	})
	return cancel
}

// reprobeDelay is how long the master waits before it connects again to an owner that has refused it.
const reprobeDelay = time.Second

// awaitExit returns true once an owner has certainly exited, and false if ctx ends first. A Peer also ends when the handshake fails over a
// secret, a certificate or a version. That proves no exit: the owner may still hold its objects, and return once its settings are fixed.
func (l *leader) awaitExit(ctx context.Context, owner peernet.Address) bool {
	for warned := false; ; warned = true {
		peer := l.channel.Peer(owner)
		select {
		case <-ctx.Done():
		case <-peer.Done():
		}
		err := peer.Err()
		_ = peer.Close()
		if errors.Is(err, peernet.ErrAbsent) || errors.Is(err, peernet.ErrProtocol) {
			return true
		}
		if !warned && errors.Is(err, device.ErrLost) {
			l.cfg.Log.Warn("the handshake with an owner failed; its segments count as away until it returns", "name", owner.Name, "error", err)
		}
		select {
		case <-ctx.Done():
			return false
		case <-time.After(reprobeDelay):
		}
	}
}

// canReach reports whether the master could connect to an owner. It cannot if the owner listens only on the loopback of another host, and a
// refused connection then proves nothing.
func (l *leader) canReach(a peernet.Address) bool {
	return a.Network == l.channel.Address().Network || slices.ContainsFunc(a.TCP, func(address string) bool {
		at, err := netip.ParseAddrPort(address)
		return err == nil && !at.Addr().IsLoopback()
	})
}
