package mooncake

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
	"github.com/serry-project/serry/transfer"
)

// OpenForStore starts the transfer engine of a store client, and returns it with the name of the client's segments: cfg.Name if that
// has a port, and otherwise cfg.Name with the engine's port. Peers learn the engine's address from the master, so cfg.Metadata is not
// used, and the engine does not speak Mooncake's protocol.
func OpenForStore(ctx context.Context, cfg Config, master string) (*transfer.Engine, string, error) {
	s := readSettings(cfg.Log)
	native, asked, err := s.nativeConfig(cfg)
	if err != nil {
		return nil, "", err
	}
	host, port := splitName(cfg.Name, false)
	bind, _ := splitName(s.bind, false)
	switch {
	case bind != "":
		bind, err = bindFor(ctx, bind)
	case master == "":
		bind, err = bindFor(ctx, host)
	default:
		bind, err = bindForPublished(ctx, host, firstServer(master))
	}
	if err != nil {
		return nil, "", err
	}
	low, high := setting(knob.MCStoreMinPort, cfg.Log), setting(knob.MCStoreMaxPort, cfg.Log)
	name := strings.TrimSpace(cfg.Name)
	engine, err := bindPort(low, high, func(free int) (*transfer.Engine, error) {
		native.Listen = append([]string{joinName(bind, free)}, s.interfaces...)
		if port == 0 {
			name = joinName(host, free)
		}
		return transfer.Open(ctx, native)
	})
	if low > high || errors.Is(err, syscall.EADDRINUSE) {
		err = fmt.Errorf("no port from %d to %d is free; widen MC_STORE_CLIENT_MIN_PORT and MC_STORE_CLIENT_MAX_PORT", low, high)
	}
	if err != nil {
		return nil, "", err
	}
	warnOfFallback(engine, asked, cfg.Log)
	if isWildcard(host) && port == 0 { // a wildcard with a port would not be unique across hosts
		name = engine.Addr()
	}
	return engine, name, nil
}

// firstServer returns the "host:port" of a master, or of the first member of its etcd.
func firstServer(master string) string {
	if strings.Contains(master, "://") {
		etcd, err := etcdclient.Parse(master)
		if err != nil {
			return "127.0.0.1:2379" // a placeholder; opening the store then reports the invalid URL
		}
		return etcd.Members[0]
	}
	if _, _, err := net.SplitHostPort(master); err != nil {
		return joinName(strings.Trim(master, "[]"), 50051)
	}
	return master
}
