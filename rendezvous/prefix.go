package rendezvous

import (
	"context"
	"strings"
)

// Prefix returns a view of store that puts prefix and a slash before every key, so that the keys of two users cannot collide. Closing the
// view closes store. If prefix is empty, Prefix returns store itself.
func Prefix(store Store, prefix string) Store {
	if prefix == "" {
		return store
	}
	return &prefixed{store: store, prefix: prefix + "/"}
}

// prefixed is the Store that Prefix returns.
type prefixed struct {
	store  Store
	prefix string
	worlds string // if set, replaces prefix for keys that start with worldKeys
}

// worldKeys starts every key that package pg uses.
const worldKeys = "serry/"

func (p *prefixed) key(key string) (string, error) {
	if key == "" {
		return "", &Error{Store: "with prefix " + p.prefix, Op: "use", Err: checkKey("")}
	}
	if p.worlds != "" && strings.HasPrefix(key, worldKeys) {
		return p.worlds + key, nil
	}
	return p.prefix + key, nil
}

func (p *prefixed) Get(ctx context.Context, key string) ([]byte, error) {
	k, err := p.key(key)
	if err != nil {
		return nil, err
	}
	return p.store.Get(ctx, k)
}

func (p *prefixed) Set(ctx context.Context, key string, value []byte) error {
	k, err := p.key(key)
	if err != nil {
		return err
	}
	return p.store.Set(ctx, k, value)
}

func (p *prefixed) Wait(ctx context.Context, keys ...string) error {
	full := make([]string, len(keys))
	for i, key := range keys {
		k, err := p.key(key)
		if err != nil {
			return err
		}
		full[i] = k
	}
	return p.store.Wait(ctx, full...)
}

func (p *prefixed) Add(ctx context.Context, key string, delta int64) (int64, error) {
	k, err := p.key(key)
	if err != nil {
		return 0, err
	}
	return p.store.Add(ctx, k, delta)
}

func (p *prefixed) CompareAndSet(ctx context.Context, key string, expected, desired []byte) ([]byte, error) {
	k, err := p.key(key)
	if err != nil {
		return nil, err
	}
	return p.store.CompareAndSet(ctx, k, expected, desired)
}

func (p *prefixed) Close() error { return p.store.Close() }
