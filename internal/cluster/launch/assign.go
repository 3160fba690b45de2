package launch

// This file decides which launcher serves the rendezvous, and gives the others their node ranks if they have none (Config.AssignNode).
//
//	<run>/N/assigned  counts the launchers that have tried to become node N

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"

	"github.com/serry-project/serry/rendezvous"
)

// serve starts the rendezvous server. With Config.AssignNode, it returns nil if another launcher serves it, and then changes cfg to that of
// a node other than 0.
func serve(ctx context.Context, cfg *Config) (*rendezvous.Server, error) {
	if cfg.Nodes == 1 {
		return rendezvous.Listen(ctx, cfg.Rendezvous, cfg.Log)
	}
	if !cfg.AssignNode || isThisHost(ctx, cfg.Rendezvous) {
		server, err := rendezvous.ListenForHosts(ctx, cfg.Rendezvous, cfg.Log)
		if !cfg.AssignNode || !errors.Is(err, syscall.EADDRINUSE) {
			return server, err
		}
	}
	cfg.Node = 1 // a placeholder until nodes.assign chooses the node rank
	if !cfg.named {
		cfg.RunID = ""
	}
	return nil, nil
}

// isThisHost reports whether the host in addr is this machine's name or one of its addresses.
func isThisHost(ctx context.Context, addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	if name, err := os.Hostname(); err == nil && name == host {
		return true
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(host, "0"))
	return err == nil && l.Close() == nil
}

// assign takes the lowest node rank that no launcher has used. It also skips node ranks with a heartbeat, because after a restart of the
// rendezvous that is the only trace of the running launchers.
func (n *nodes) assign(ctx context.Context) error {
	first := 1
	if n.cfg.externalRendezvous() {
		first = 0
	}
	for node := first; node < n.cfg.Nodes; node++ {
		tried, err := n.store.Add(ctx, n.keyOf(node, "assigned"), 1)
		if err != nil {
			return err
		}
		beats, err := n.store.Add(ctx, n.keyOf(node, "beat"), 0)
		if err != nil {
			return err
		}
		if tried == 1 && beats == 0 {
			n.cfg.Node = node
			return nil
		}
	}
	return fmt.Errorf("all %d node ranks of run %s are taken: to bring a host back, add its --node-rank, which is its first rank divided by %d; "+
		"a new job needs its own --run-id", n.cfg.Nodes, n.cfg.RunID, n.cfg.Ranks)
}
