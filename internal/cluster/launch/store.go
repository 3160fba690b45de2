package launch

import (
	"context"
	"errors"
	"sync"

	"github.com/serry-project/serry/rendezvous"
)

// An instance is one lifetime of a rendezvous server, which forgets all keys when it is restarted. The first launcher to connect gives the
// instance a random name.
const (
	instanceKey = nodesPrefix + "/instance"
	ownInstance = "own" // the name for a rendezvous that this launcher serves itself
)

// remoteStore is a rendezvous that another process serves. Unlike a plain rendezvous.Store, it outlives restarts of that server:
// check replaces the connection when it has failed.
type remoteStore struct {
	url string

	mu       sync.Mutex
	conn     rendezvous.Store
	instance string // the last instance that answered
	replaced bool   // the instance has changed since the last call of wasReplaced
}

// openRemote connects to a rendezvous that may not be running yet, or whose name may not resolve yet. Each try lasts
// rendezvous.OpenTimeout, and there is one more try for each restart that a rank would get.
func openRemote(ctx context.Context, url string, cfg *Config) (*remoteStore, error) {
	for tries := 0; ; tries++ {
		conn, err := rendezvous.Open(rendezvous.WithLog(ctx, cfg.Log), url)
		if err == nil {
			return &remoteStore{url: url, conn: conn}, nil
		}
		if tries == cfg.MaxRestarts || ctx.Err() != nil || errors.Is(err, rendezvous.ErrNotRendezvous) || errors.Is(err, rendezvous.ErrBadURL) {
			return nil, err
		}
	}
}

// check returns the instance that answers now, or "" if none does.
func (s *remoteStore) check(ctx context.Context) string {
	old := s.current()
	instance := instanceOf(ctx, old)
	if instance == "" {
		s.reconnect(ctx, old)
		instance = instanceOf(ctx, s.current())
	}
	if instance != "" {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.replaced = s.replaced || s.instance != "" && s.instance != instance
		s.instance = instance
	}
	return instance
}

// wasReplaced reports whether check has found a new instance since the last call.
func (s *remoteStore) wasReplaced() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	replaced := s.replaced
	s.replaced = false
	return replaced
}

func instanceOf(ctx context.Context, store rendezvous.Store) string {
	ctx, cancel := context.WithTimeout(ctx, storeTime)
	defer cancel()
	b, _ := store.CompareAndSet(ctx, instanceKey, nil, []byte(randomID()))
	return string(b)
}

// reconnect replaces the connection old, unless the server is down or another caller has replaced it already.
func (s *remoteStore) reconnect(ctx context.Context, old rendezvous.Store) {
	ctx, cancel := context.WithTimeout(ctx, storeTime)
	defer cancel()
	spare, err := rendezvous.Open(ctx, s.url)
	if err != nil {
		return
	}
	s.mu.Lock()
	if s.conn == old {
		s.conn, spare = spare, old
	}
	s.mu.Unlock()
	_ = spare.Close()
}

func (s *remoteStore) current() rendezvous.Store {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.conn
}

// Get implements rendezvous.Store.
func (s *remoteStore) Get(ctx context.Context, key string) ([]byte, error) {
	return s.current().Get(ctx, key)
}

// Set implements rendezvous.Store.
func (s *remoteStore) Set(ctx context.Context, key string, value []byte) error {
	return s.current().Set(ctx, key, value)
}

// Wait implements rendezvous.Store.
func (s *remoteStore) Wait(ctx context.Context, keys ...string) error {
	return s.current().Wait(ctx, keys...)
}

// Add implements rendezvous.Store.
func (s *remoteStore) Add(ctx context.Context, key string, delta int64) (int64, error) {
	return s.current().Add(ctx, key, delta)
}

// CompareAndSet implements rendezvous.Store.
func (s *remoteStore) CompareAndSet(ctx context.Context, key string, expected, desired []byte) ([]byte, error) {
	return s.current().CompareAndSet(ctx, key, expected, desired)
}

// Close implements rendezvous.Store. No check may be running.
func (s *remoteStore) Close() error { return s.current().Close() }

// peek reads a key without waiting for it, and returns "" if it is not set.
func peek(ctx context.Context, store rendezvous.Store, key string) (string, error) {
	const unused = "-" // torch's server answers with the expected value for a key that is not set
	b, err := store.CompareAndSet(ctx, key, []byte(unused), []byte(unused))
	if string(b) == unused {
		return "", err
	}
	return string(b), err
}
