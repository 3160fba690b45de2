package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/rma"
)

// Engine offers registered memory to peers, and accesses theirs. It is safe for concurrent use.
type Engine struct {
	settings  settings
	name      string
	opened    time.Time
	endpoint  *endpoint.Endpoint
	channel   *peernet.Channel
	directory *directory // nil without a metadata service

	regions regions
	running running
	peers   peers
	inbox   inbox
	metrics exporter

	ctx        context.Context // canceled by Close
	cancel     context.CancelCauseFunc
	closeOnce  sync.Once
	pinWarning sync.Once
}

// Open starts an engine, and publishes its name if there is a metadata service. ctx bounds only the call.
func Open(ctx context.Context, cfg Config) (*Engine, error) {
	s, err := cfg.resolve()
	if err != nil {
		return nil, fmt.Errorf("transfer: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	e := &Engine{settings: s, opened: time.Now()}
	e.ctx, e.cancel = context.WithCancelCause(context.Background())
	e.running.init()
	e.peers.init(e)
	e.metrics.init(e)
	openRegions.Store(&e.regions, nil)
	if err := e.start(ctx); err != nil {
		_ = e.Close()
		return nil, fmt.Errorf("transfer: %w", err)
	}
	s.Log.Info("transfer engine started", "name", e.name, "addresses", e.channel.Address().TCP)
	return e, nil
}

func (e *Engine) start(ctx context.Context) (err error) {
	s := &e.settings
	if s.Metadata != "" {
		if e.directory, err = openDirectory(ctx, s.Metadata, s.Log); err != nil {
			return err
		}
	}
	e.endpoint = s.Endpoint
	if e.endpoint == nil {
		e.endpoint, err = endpoint.Open(ctx, endpoint.Config{Listen: s.Listen, Via: serverOf(s.Metadata), SocketDir: s.socketDir, Log: s.Log})
		if errors.As(err, new(peernet.InterfaceError)) || errors.Is(err, syscall.EADDRNOTAVAIL) {
			err = classified{err, ErrInvalid}
		}
		if err != nil {
			return err
		}
	}
	e.name = cmp.Or(s.Name, e.Addr())
	if e.regions.rails, err = s.openRails(); err != nil {
		return classified{err, ErrInvalid}
	}
	channel := peernet.ChannelConfig{
		ID: peernet.EngineChannel, Secret: s.secret, Name: e.name, TLS: s.TLS, OnlyTCP: s.Links == "tcp" || s.Links == "rdma",
		RMA: rma.Options{NoChecksum: s.NoChecksum, NoCMA: s.noCMA, Rails: e.regions.rails, Log: s.Log}, Served: e.metrics.servedTo,
	}
	if e.channel, err = peernet.Of(e.endpoint).OpenChannel(channel); err != nil {
		return fmt.Errorf("an endpoint can have one transfer engine: %w", err)
	}
	peernet.Of(e.endpoint).WarnIfOpen(&channel, s.Log, "the transfer engine", "access the memory that it shares")
	e.regions.table = e.channel.Regions()
	e.channel.Handle(methodPing, func(context.Context, peernet.Address, []byte) ([]byte, error) { return nil, nil })
	e.channel.Handle(methodRegions, func(context.Context, peernet.Address, []byte) ([]byte, error) { return e.regions.listing(), nil })
	e.channel.Handle(methodAge, e.serveAge)
	e.channel.Handle(methodNotify, func(_ context.Context, from peernet.Address, message []byte) ([]byte, error) {
		return nil, e.inbox.add(Notification{From: from.Name, Message: message})
	})
	if err := e.metrics.serve(s.MetricsAddr); err != nil || e.directory == nil {
		return err
	}
	return e.directory.publish(ctx, e.name, e.channel)
}

// Name returns Config.Name or its default.
func (e *Engine) Name() string { return e.name }

// Addr returns the "host:port" at which peers can connect without a metadata service.
func (e *Engine) Addr() string { return e.endpoint.Addr() }

// Devices returns the RDMA ports that the engine uses, such as "mlx5_0" or "mlx5_0:2".
func (e *Engine) Devices() (names []string) {
	for _, p := range e.regions.rails.Ports() {
		names = append(names, rails.Name(p))
	}
	return names
}

// Endpoint returns the engine's listeners, for pg.Config.Endpoint.
func (e *Engine) Endpoint() *endpoint.Endpoint { return e.endpoint }

// Close fails the running batches with ErrClosed, unregisters all memory and withdraws the name. When it returns, no registered
// memory is touched any more. It is idempotent.
func (e *Engine) Close() (err error) {
	e.closeOnce.Do(func() {
		e.cancel(ErrClosed)
		e.running.close()
		e.regions.close()
		openRegions.Delete(&e.regions)
		e.peers.close()
		if e.channel != nil {
			err = e.channel.Close()
		}
		if e.endpoint != nil && e.settings.Endpoint == nil {
			_ = e.endpoint.Close()
		}
		if e.directory != nil {
			e.directory.close()
		}
		e.metrics.close()
	})
	return err
}
