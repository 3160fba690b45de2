// Package mooncake is the engine behind the Python module mooncake.engine, which names remote memory by address instead of by
// key. Between two serry processes it uses package transfer. With a real Mooncake engine it uses that engine's protocol, unless
// SERRY_SECRET is set.
package mooncake

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/transfer"
)

// Errors that Mooncake has a return code for.
var (
	ErrInvalid       = errors.New("invalid argument")
	ErrNotRegistered = errors.New("the memory is not registered")
	ErrOverlap       = errors.New("registered buffers must not overlap")
)

// PeerToPeer is the Config.Metadata of engines whose names are their addresses.
const PeerToPeer = "P2PHANDSHAKE"

// Config holds the arguments of TransferEngine.initialize. The MC_ variables are read from the environment.
type Config struct {
	Name     string // with PeerToPeer, a host (any port is ignored); otherwise the name to publish
	Metadata string // PeerToPeer, or the URL of a metadata server
	Protocol string
	Devices  string       // comma-separated RDMA devices; empty selects all
	Log      *slog.Logger // must not be nil
}

// Engine implements Mooncake's TransferEngine on top of a transfer.Engine. It is safe for concurrent use.
type Engine struct {
	settings
	log     *slog.Logger
	ctx     context.Context // ends with Close
	stop    context.CancelFunc
	active  activeBatches
	closed  sync.Once
	managed managed

	segments segments

	endpoint *endpoint.Endpoint
	native   *transfer.Engine
	host     *host
	target   *tcpproto.Target // nil if Mooncake's protocol is off
	peers    directory

	publishing sync.Mutex
	names      *metadata.Client // nil with PeerToPeer
	segment    *metadata.Entry  // the published tcpproto.Segment; nil with PeerToPeer or SERRY_SECRET
}

var fallbackWarning sync.Once

// Open starts an engine.
func Open(cfg Config) (_ *Engine, err error) {
	e := &Engine{log: cfg.Log, settings: readSettings(cfg.Log), segments: segments{numbers: map[string]int{}}}
	e.ctx, e.stop = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			e.Close()
		}
	}()
	ctx, cancel := context.WithTimeout(e.ctx, e.timeout)
	defer cancel()
	native, asked, err := e.nativeConfig(cfg)
	if err != nil {
		return nil, err
	}
	e.host = &host{}
	if !strings.EqualFold(strings.TrimSpace(cfg.Metadata), PeerToPeer) {
		e.host.name = cfg.Name
		if cfg.Name == "" {
			return nil, fmt.Errorf("%w: an engine needs a name in the metadata server", ErrInvalid)
		}
		if e.names, err = metadata.Open(ctx, cfg.Metadata, e.log); err != nil {
			return nil, err
		}
	}
	bind, err := e.listen(ctx, cfg.Name)
	if err != nil {
		return nil, err
	}
	native.Name, native.Endpoint = e.host.name, e.endpoint
	if e.native, err = transfer.Open(ctx, native); err != nil {
		return nil, err
	}
	warnOfFallback(e.native, asked, e.log)
	e.host.memory = newRegistry(e.native)
	if !e.private {
		if err := e.serveMooncake(ctx, bind); err != nil {
			return nil, err
		}
	}
	e.peers = directory{settings: e.settings, native: e.native, names: e.names, self: e.host, known: map[string]*peer{}}
	if e.names != nil {
		if err := e.publish(ctx); err != nil {
			return nil, err
		}
	}
	return e, nil
}

// nativeConfig returns the configuration of the transfer.Engine for the protocol and the devices of cfg. asked is the requested protocol,
// or empty for TCP.
func (s *settings) nativeConfig(cfg Config) (native transfer.Config, asked string, err error) {
	native = transfer.Config{Devices: cfg.Devices, Timeout: s.timeout, Log: cfg.Log}
	asked = strings.ToLower(strings.TrimSpace(cfg.Protocol))
	if asked == "tcp" || s.forceTCP {
		asked, native.Devices = "", "none"
		if setting(knob.Links, cfg.Log) == "rdma" {
			err = fmt.Errorf("%w: SERRY_LINKS=rdma contradicts the protocol tcp or MC_FORCE_TCP; unset one of them", ErrInvalid)
		}
	}
	if asked == "rpc_only" { // such a client talks only to the master, so any transport will do
		asked = ""
	}
	return native, asked, err
}

// warnOfFallback warns once if the requested protocol is not in use, unless the transport has already logged why.
func warnOfFallback(native *transfer.Engine, asked string, log *slog.Logger) {
	hasRDMA := len(native.Devices()) > 0
	if asked == "" || hasRDMA && (asked == "rdma" || asked == "efa") || !hasRDMA && asked != "ascend" && rails.Warned() {
		return
	}
	using, reason := "same-host memory and TCP (choose tcp to silence this)", "serry has only rdma, efa and tcp"
	if asked == "ascend" {
		reason = "NPU memory is not supported: serry moves only host and CUDA memory"
	}
	if hasRDMA {
		using = "same-host memory and RDMA (choose rdma to silence this)"
	} else if asked == "rdma" || asked == "efa" {
		reason = "this host has no usable RDMA device, or RDMA is turned off; serry doctor says which"
	}
	fallbackWarning.Do(func() {
		log.Warn("this protocol is not available; using "+using, "protocol", asked, "reason", reason)
	})
}

// listen opens the endpoint, and returns the address to which its main listener is bound.
func (e *Engine) listen(ctx context.Context, name string) (bind string, err error) {
	address, port := splitName(name, false)
	chosen, _ := splitName(e.bind, false)
	switch {
	case chosen != "":
		bind, err = bindFor(ctx, chosen)
	case e.names == nil:
		bind, err = bindFor(ctx, address)
	default:
		bind, err = bindForPublished(ctx, address, e.names.Addr())
	}
	if err != nil {
		return "", err
	}
	low, high := e.minPort, e.maxPort
	if e.legacyPort {
		low = cmp.Or(port, e.handshakePort)
		high = low
	}
	e.endpoint, err = bindPort(low, high, func(port int) (*endpoint.Endpoint, error) {
		e.host.port = port
		return endpoint.Open(ctx, endpoint.Config{Listen: append([]string{joinName(bind, port)}, e.interfaces...), SocketDir: e.socketDir, Log: e.log})
	})
	switch {
	case err != nil:
		return "", err
	case e.names == nil:
		e.host.address = address
	case !isWildcard(chosen):
		e.host.address = chosen
	default:
		e.host.address, _ = splitName(e.endpoint.Addr(), true)
	}
	return bind, nil
}

// serveMooncake opens the data port, and answers Mooncake's handshake on the endpoint's port.
func (e *Engine) serveMooncake(ctx context.Context, bind string) error {
	data, err := bindPort(e.minPort, e.maxPort, func(port int) (net.Listener, error) {
		e.host.dataPort = port
		return (&net.ListenConfig{Control: fork.Control}).Listen(ctx, "tcp", joinName(bind, port))
	})
	if err != nil {
		return err
	}
	e.target = tcpproto.NewTarget(e.host, e.host.memory.served, data, e.log)
	peernet.Of(e.endpoint).HandleForeign(e.target.ServeHandshake)
	return nil
}

// publish puts the engine's name into the metadata server.
func (e *Engine) publish(ctx context.Context) error {
	self := tcpproto.Location{Host: e.host.address, Port: uint16(e.host.port), Serry: rand.Text()}
	_, err := e.names.Publish(ctx, e.keys.Location(e.host.name), encode(self), func(ctx context.Context, old []byte) bool {
		l, err := tcpproto.DecodeLocation(old)
		return err != nil || l.Addr() == self.Addr() || !e.peers.mayBeRunning(ctx, e.host.name, l)
	})
	if errors.Is(err, metadata.ErrTaken) {
		return fmt.Errorf("another running engine has the name %q; give each engine its own: %w", e.host.name, err)
	}
	if err == nil && !e.private {
		e.segment, err = e.names.Publish(ctx, e.keys.Segment(e.host.name), encode(e.host.Segment(nil)), func(context.Context, []byte) bool { return true })
	}
	return err
}

func encode(v any) []byte {
	text, _ := json.Marshal(v) // cannot fail for the types of package tcpproto
	return text
}

// republish updates the list of registered buffers that Mooncake peers read from the metadata server. If that fails, the entry's next
// renewal publishes the list.
func (e *Engine) republish() {
	if e.segment == nil {
		return
	}
	e.publishing.Lock()
	defer e.publishing.Unlock()
	if err := e.segment.Update(e.ctx, encode(e.host.Segment(nil))); err != nil {
		e.log.Warn("cannot publish the registered buffers to Mooncake peers", "err", err)
	}
}

// Name returns the name by which peers know the engine.
func (e *Engine) Name() string { return cmp.Or(e.host.name, e.Addr()) }

// Addr returns the "host:port" of the handshake.
func (e *Engine) Addr() string { return joinName(e.host.address, e.host.port) }

// Port returns the handshake port.
func (e *Engine) Port() int { return e.host.port }

// Endpoint returns the listeners, for process groups to share.
func (e *Engine) Endpoint() *endpoint.Endpoint { return e.endpoint }

// Native returns the engine that serry peers talk to, for a store client to share.
func (e *Engine) Native() *transfer.Engine { return e.native }

// Register makes ranges of memory accessible to all peers. It registers all of the ranges, or none on an error. The slices must have equal
// lengths.
func (e *Engine) Register(addrs, sizes []uint64) error {
	err := e.host.memory.add(addrs, sizes)
	if err == nil {
		e.republish()
	}
	return err
}

// RegisterPrivate records a range that no peer can access, only so that Unregister accepts it later.
func (e *Engine) RegisterPrivate(addr, size uint64) error {
	return e.host.memory.addPrivate(addr, size)
}

// Unregister withdraws the buffers that begin at the addresses, and cancels this engine's batches that use them. No transfer writes to them
// after it has returned.
func (e *Engine) Unregister(addrs []uint64) error {
	defer e.republish()
	removed, err := e.host.memory.remove(addrs)
	e.active.stop(func(b *Batch) bool { return removed.touches(b.Local, b.Sizes) })
	return err
}

// Close ends all transfers, and returns when the engine touches no memory any more. It is idempotent.
func (e *Engine) Close() {
	e.closed.Do(func() {
		e.stop()
		e.active.stop(func(*Batch) bool { return true })
		if e.target != nil {
			peernet.Of(e.endpoint).HandleForeign(nil)
			e.target.Close()
		}
		e.peers.close()
		if e.native != nil {
			_ = e.native.Close()
		}
		if e.endpoint != nil {
			_ = e.endpoint.Close()
		}
		e.managed.close()
		if e.names != nil {
			if err := e.names.Close(); err != nil {
				e.log.Warn("cannot remove the engine's name from the metadata server", "err", err)
			}
		}
	})
}
