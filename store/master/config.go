package master

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/setting"
)

// Config configures a Master. The zero value listens on a free port of 127.0.0.1, and starts a new, empty pool.
type Config struct {
	// Listen is a host or an interface name, with an optional ":port". The default host is the local address of the route to Etcd, or else
	// 127.0.0.1. "0.0.0.0" and "::" mean all addresses.
	Listen string
	// Dir keeps the identity of the pool, its segments, quotas, and the removals that an absent owner has missed. A master that
	// restarts with the same directory gets all objects back from their owners.
	Dir string
	// Etcd, such as "etcd://host:2379,host2:2379", keeps that state instead of Dir. Masters with the same Etcd and Cluster elect a leader.
	Etcd    string
	Cluster string // default "default"

	Secret string      // must be the same in all clients and masters (SERRY_SECRET_FILE or SERRY_SECRET)
	TLS    *tls.Config // encrypts the TCP connections of clients

	ClientTTL   time.Duration // after this much silence a client loses its leases and puts, and its segments count as away (10 s)
	LeaseTime   time.Duration // how long an object counts as leased after a lookup (10 s)
	SoftPinTime time.Duration // the default of PutOptions.PinTime (30 min)

	// Eviction begins when the fraction HighWatermark of all memory is used (0.95), and frees the fraction EvictionRatio (0.02).
	HighWatermark, EvictionRatio float64
	KeepSoftPinned               bool  // never evict an object while its soft pin lasts
	MaxObjects                   int64 // above this number, objects are evicted to bound the master's memory (50 million)
	PreferLocal                  bool  // put objects into the memory of their writer, and then of its host, while that has room

	// RandomPlacement places each object by itself. By default the objects of a batch, and the blocks of a
	// prompt, go to one owner and one disk, so that a failure leaves the other prompts whole.
	RandomPlacement bool

	// NoEviction keeps every object until it is removed: a put into a full pool, or beyond a quota or MaxObjects, fails instead. An
	// object still leaves memory once it is on a disk.
	NoEviction bool

	OffloadOnEvict bool // write objects to a disk when they are evicted, not as soon as they are put
	PromoteAfter   int  // the number of gets after which an object on a disk is copied back into memory (2); never if negative

	// Quotas maps tenants to their limits in bytes of memory. It overrides what SetQuota has stored for those tenants.
	Quotas        map[string]int64
	StrictTenants bool // refuse the puts of tenants without a quota

	Log *slog.Logger // default: stderr, at the level of SERRY_LOG
}

func (c Config) resolve() (Config, error) {
	c.Listen, c.Etcd, c.Cluster = strings.TrimSpace(c.Listen), strings.TrimSpace(c.Etcd), cmp.Or(c.Cluster, protocol.DefaultCluster)
	c.ClientTTL, c.LeaseTime = cmp.Or(c.ClientTTL, 10*time.Second), cmp.Or(c.LeaseTime, 10*time.Second)
	c.SoftPinTime, c.HighWatermark, c.EvictionRatio = cmp.Or(c.SoftPinTime, 30*time.Minute), cmp.Or(c.HighWatermark, 0.95), cmp.Or(c.EvictionRatio, 0.02)
	c.MaxObjects, c.PromoteAfter = cmp.Or(c.MaxObjects, 50_000_000), cmp.Or(c.PromoteAfter, 2)
	if err := cmp.Or(errors.Join(knob.Check()...), c.check()); err != nil {
		return c, fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	c.Log = knob.Logger(c.Log)
	for tenant, quota := range c.Quotas {
		if err := checkQuota(tenant, quota); err != nil {
			return c, err
		}
	}
	return c, setting.CheckName("cluster", c.Cluster)
}

func (c *Config) check() error {
	switch {
	case c.Dir != "" && c.Etcd != "":
		return errors.New("the state goes either to a directory or to etcd, and both are set")
	case c.ClientTTL < 100*time.Millisecond:
		return fmt.Errorf("the client TTL is %v; want at least 100ms", c.ClientTTL)
	case c.LeaseTime < 0 || c.SoftPinTime < 0:
		return errors.New("the lease time and the soft pin time must not be negative")
	case !(c.HighWatermark > 0 && c.HighWatermark <= 1 && c.EvictionRatio > 0 && c.EvictionRatio <= 1):
		return fmt.Errorf("the high watermark is %v and the eviction ratio %v; want shares above 0 and up to 1", c.HighWatermark, c.EvictionRatio)
	case c.MaxObjects < 0 || c.MaxObjects > catalog.MaxObjects:
		return fmt.Errorf("the limit on objects is %d; want 1 to %d", c.MaxObjects, catalog.MaxObjects)
	}
	return nil
}

func checkQuota(tenant string, bytes int64) error {
	if tenant == "" || bytes < 0 {
		return fmt.Errorf("%w: a quota of %d bytes for the tenant %q; want a name, and 0 or more bytes", protocol.ErrInvalid, bytes, tenant)
	}
	return setting.CheckName("tenant", tenant)
}

func (c *Config) policy(usesTLS bool) catalog.Policy {
	return catalog.Policy{
		ClientTTL: c.ClientTTL, LeaseTime: c.LeaseTime, SoftPinTime: c.SoftPinTime, HighWatermark: c.HighWatermark, EvictionRatio: c.EvictionRatio,
		KeepSoftPinned: c.KeepSoftPinned, MaxObjects: c.MaxObjects, PreferLocal: c.PreferLocal, OffloadOnEvict: c.OffloadOnEvict,
		PromoteAfter: c.PromoteAfter, StrictTenants: c.StrictTenants, BufferedSinks: usesTLS, NoEviction: c.NoEviction,
		RandomPlacement: c.RandomPlacement,
	}
}

// place returns the directory or the redacted etcd URL in which the state is kept, or "" if there is none.
func (c *Config) place() string { return cmp.Or(c.Dir, redact.URL(c.Etcd)) }
