package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/owner"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

// Client reads and writes the objects of one tenant, and contributes memory and disks. It reconnects when the master restarts or a new one
// is elected. It is safe for concurrent use.
type Client struct {
	cfg      Config
	embedded *master.Master
	locator  *session.Locator
	engine   *transfer.Engine
	channel  *peernet.Channel
	link     *session.Link
	owner    *owner.Owner
	segments segments

	calls      sync.RWMutex // read-locked by every call that touches a caller's memory, so that Close can wait for those calls
	closed     atomic.Bool
	closeOnce  sync.Once
	operations sync.Pool
	counters   struct{ puts, putBytes, gets, getBytes, misses, diskReads, failovers atomic.Uint64 }

	warnedOfPrefetch atomic.Bool
}

// Open connects to the master, and returns when the contributed memory and disk are in the pool. If the master is not running yet, Open
// waits for up to Config.Timeout. ctx bounds only the call. If the disk has failed and the client also contributes memory, Open logs a
// warning and starts without the disk.
func Open(ctx context.Context, cfg Config) (*Client, error) {
	cfg, err := cfg.resolve()
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	c := &Client{cfg: cfg}
	if err := c.start(ctx); err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("store: %w", err)
	}
	return c, nil
}

func (c *Client) start(ctx context.Context) (err error) {
	cfg := &c.cfg
	secret, err := keyfile.OpenEncrypting(cfg.Secret, cfg.TLS != nil, cfg.Log)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if cfg.Master == "" {
		embedded := master.Config{Secret: cfg.Secret, TLS: cfg.TLS, Log: cfg.Log}
		if cfg.DiskDir != "" {
			embedded.Dir = filepath.Join(cfg.DiskDir, "master")
		}
		if c.embedded, err = master.Start(ctx, embedded); err != nil {
			return err
		}
		cfg.Master = c.embedded.Addr()
	}
	if c.locator, err = session.NewLocator(cfg.Master, cfg.Cluster, cfg.FallbackCluster); err != nil {
		return err
	}
	notice := time.AfterFunc(3*time.Second, func() { cfg.Log.Warn("waiting for the store's master", "master", c.locator.String()) })
	defer notice.Stop()
	channel := protocol.Channel(secret, cfg.TLS)
	if err := c.openEngine(ctx, channel); err != nil {
		return err
	}
	cfg.Name = cmp.Or(cfg.Name, c.engine.Addr())
	channel.Name, channel.BySession, channel.OnlyTCP = cfg.Name, true, cfg.Links == "tcp"
	if c.channel, err = peernet.Of(c.engine.Endpoint()).OpenChannel(channel); err != nil {
		return err
	}
	c.owner = owner.New(owner.Config{Engine: c.engine, Channel: c.channel, Name: cfg.Name, Log: cfg.Log})
	c.link = session.Start(session.Config{
		Locator: c.locator, Channel: c.channel, Tenant: cfg.Tenant, Name: cfg.Name, Log: cfg.Log,
		Home: &mover.Home{Engine: c.engine, Channel: c.channel, Stager: c.owner},
	})
	if _, err := c.link.Session(ctx, c.deadline(ctx)); err != nil {
		return err
	}
	notice.Stop()
	c.owner.Start(c.link)
	if cfg.Memory > 0 {
		if _, err := c.allocate(ctx, cfg.Memory); err != nil {
			return err
		}
	}
	if cfg.DiskDir != "" {
		_, err = c.mountDisk(ctx, cfg.DiskDir, cfg.DiskBytes)
	}
	if errors.Is(err, ErrDiskFailed) && cfg.Memory > 0 {
		cfg.Log.Warn("starting without a disk; repair it, and restart this process", "reason", err)
		return nil
	}
	return err
}

func (c *Client) openEngine(ctx context.Context, channel peernet.ChannelConfig) (err error) {
	cfg := &c.cfg
	c.engine = cfg.Engine
	if c.engine != nil {
		return nil
	}
	listen, err := c.locator.Listen(ctx, c.deadline(ctx), cfg.Listen, channel)
	if err != nil {
		return err
	}
	c.engine, err = transfer.Open(ctx, transfer.Config{
		Listen: listen, Links: cfg.Links, Devices: cfg.Devices, Secret: cfg.Secret, TLS: cfg.TLS, Log: cfg.Log,
	})
	return err
}

// Name returns Config.Name or its default.
func (c *Client) Name() string { return c.cfg.Name }

// MasterAddr returns Config.Master, or the "host:port" of the client's own master.
func (c *Client) MasterAddr() string { return c.cfg.Master }

// Cluster returns Config.Cluster or its default, or Config.FallbackCluster if the client has joined that cluster instead.
func (c *Client) Cluster() string { return cmp.Or(c.locator.Cluster(), c.cfg.Cluster) }

// Engine returns the transfer engine, with which buffers can be registered.
func (c *Client) Engine() *transfer.Engine { return c.engine }

// Connected reports whether the master has answered recently. It does not wait.
func (c *Client) Connected() bool { return !c.closed.Load() && c.link.Connected() }

// Silence returns the time since a master last answered a heartbeat. The client sends at least one each second, so Silence reveals a hung
// master sooner than Connected, which stays true until the client's leases expire.
func (c *Client) Silence() time.Duration { return c.link.Silence() }

// Stats returns the client's counters.
func (c *Client) Stats() Stats {
	n := &c.counters
	return Stats{n.puts.Load(), n.putBytes.Load(), n.gets.Load(), n.getBytes.Load(), n.misses.Load(), n.diskReads.Load(), n.failovers.Load()}
}

// Close ends the running calls with ErrClosed and withdraws the client's segments. A client with a disk first waits up to 10 seconds for
// the objects in its memory to be offloaded, and writes them itself if the master is gone. Hard pins that remain get 10 seconds to move
// to other clients, and the error is ErrPinsLost if some still remain. The other replicas in its memory are lost: call
// Segment.Drain first to keep them. Close is idempotent.
func (c *Client) Close() (err error) {
	c.closeOnce.Do(func() {
		unsaved := c.saveMemory()
		c.closed.Store(true)
		if c.owner != nil {
			err = c.closeOwner(unsaved)
		}
		if c.link != nil {
			c.link.Close()
		}
		if c.engine != nil && c.cfg.Engine == nil {
			_ = c.engine.Close()
		}
		c.calls.Lock()
		defer c.calls.Unlock()
		if c.channel != nil {
			_ = c.channel.Close()
		}
		if c.locator != nil {
			c.locator.Close()
		}
		if c.embedded != nil {
			err = cmp.Or(err, c.embedded.Close())
		}
		c.segments.free()
	})
	return err
}
