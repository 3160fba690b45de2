// Package metadata publishes and looks up the names of transfer engines in an HTTP metadata server or in etcd, and provides
// that HTTP server. Both the client and the server also work with Mooncake's.
//
// A published entry has a lease, so it disappears some time after its owner has died. Mooncake's HTTP servers have no leases
// and no conditional writes: there an entry stays until it is replaced, and two processes that publish one key at the same
// moment may both succeed. The loser then logs an error at its next renewal.
package metadata

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

// Limits on what is stored. By default, etcd limits a value further, to 1.5 MiB.
const (
	MaxKey   = 4096
	MaxValue = 16 << 20
)

const (
	leaseTime      = 30 * time.Second
	requestTimeout = 5 * time.Second
)

// Errors of a Client.
var (
	ErrNotFound = errors.New("the key is not published")
	ErrTaken    = errors.New("the key is in use by another process")
	ErrURL      = errors.New("want http://host:8080/metadata or etcd://host:2379,host2:2379")
	ErrClosed   = errors.New("the metadata client is closed")

	errConflict = errors.New("the value has changed")
)

// backend is one kind of server. A nil value stands for an absent key.
type backend interface {
	get(ctx context.Context, key string) ([]byte, error)
	// swap replaces old by value, under a lease. It returns errConflict if the key does not hold old.
	swap(ctx context.Context, key string, old, value []byte) error
	// renew extends the lease of a key that holds value.
	renew(ctx context.Context, key string, value []byte) error
	addr() string
	close()
}

// Client talks to one metadata service. It is safe for concurrent use.
type Client struct {
	backend backend
	url     string // without secrets
	lease   time.Duration
	log     *slog.Logger

	mu      sync.Mutex
	entries map[*Entry]bool // nil after Close
}

// Open connects to the service at url, and fails if it does not answer. A url without a scheme names an etcd.
func Open(ctx context.Context, url string, log *slog.Logger) (*Client, error) {
	return open(ctx, url, leaseTime, log)
}

func open(ctx context.Context, url string, lease time.Duration, log *slog.Logger) (*Client, error) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	url = strings.TrimSpace(url)
	if !strings.Contains(url, "://") {
		url = "etcd://" + url
	}
	c := &Client{url: redact.URL(url), lease: lease, log: log, entries: map[*Entry]bool{}}
	scheme, _, _ := strings.Cut(url, "://")
	var err error
	scheme = strings.ToLower(scheme)
	switch {
	case redact.Unescaped(strings.ReplaceAll(url, ";", ",")):
		err = fmt.Errorf("percent-encode / and ? in the password: %w", ErrURL)
	case scheme == "http" || scheme == "https":
		c.backend, err = newHTTP(url, lease)
	case scheme == "etcd" || scheme == "etcds":
		c.backend, err = newEtcd(url, lease)
	default:
		err = fmt.Errorf("unsupported scheme: %w", ErrURL)
	}
	if err != nil {
		return nil, fmt.Errorf("metadata server %s: %w", c.url, err)
	}
	if _, err := c.Get(ctx, "serry/ping"); err != nil && !errors.Is(err, ErrNotFound) {
		c.backend.close()
		if errors.As(err, new(*etcdclient.Error)) { // an etcdclient.Error already includes advice
			return nil, err
		}
		return nil, fmt.Errorf("%w; check that the server runs and that this host can reach it", err)
	}
	return c, nil
}

// Addr returns the "host:port" of the server, or of the first member of an etcd.
func (c *Client) Addr() string { return c.backend.addr() }

// Get returns the value of a key, or an error that wraps ErrNotFound.
func (c *Client) Get(ctx context.Context, key string) ([]byte, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	value, err := c.backend.get(ctx, key)
	if err == nil && value == nil {
		err = ErrNotFound
	}
	return value, c.failed(key, err)
}

// Publish stores value under key and keeps it there until the entry is closed, even across a restart of the server. If the key exists,
// Publish calls takeOver, which reports whether the old owner is gone. If it returns false or is nil, the error wraps ErrTaken.
func (c *Client) Publish(ctx context.Context, key string, value []byte, takeOver func(ctx context.Context, old []byte) bool) (*Entry, error) {
	if err := errors.Join(checkKey(key), checkValue(value)); err != nil {
		return nil, err
	}
	old, err := c.Get(ctx, key)
	switch {
	case errors.Is(err, ErrNotFound):
	case err != nil:
		return nil, err
	case takeOver == nil || !takeOver(ctx, old):
		return nil, c.failed(key, ErrTaken)
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	err = c.backend.swap(ctx, key, old, value)
	if errors.Is(err, errConflict) && old != nil { // the old lease may have expired meanwhile
		err = c.backend.swap(ctx, key, nil, value)
	}
	if errors.Is(err, errConflict) {
		err = ErrTaken
	}
	if err != nil {
		return nil, c.failed(key, err)
	}
	e := newEntry(c, key, value)
	c.mu.Lock()
	closed := c.entries == nil
	if !closed {
		c.entries[e] = true
	}
	c.mu.Unlock()
	if closed {
		_ = e.Close()
		return nil, ErrClosed
	}
	return e, nil
}

// Close removes the entries that are still published, and disconnects. It is idempotent.
func (c *Client) Close() error {
	c.mu.Lock()
	entries := c.entries
	c.entries = nil
	c.mu.Unlock()
	if entries == nil {
		return nil
	}
	var errs []error
	for e := range entries {
		errs = append(errs, e.Close())
	}
	c.backend.close()
	return errors.Join(errs...)
}

func (c *Client) forget(e *Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.entries, e)
}

func (c *Client) failed(key string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("metadata server %s: key %q: %w", c.url, key, err)
}

func checkKey(key string) error {
	if key == "" || len(key) > MaxKey {
		return fmt.Errorf("a metadata key has 1 to %d bytes, not %d", MaxKey, len(key))
	}
	return nil
}

func checkValue(value []byte) error {
	if len(value) == 0 || len(value) > MaxValue {
		return fmt.Errorf("a metadata value has 1 to %d bytes, not %d", MaxValue, len(value))
	}
	return nil
}
