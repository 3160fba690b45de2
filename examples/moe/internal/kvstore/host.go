// Package kvstore keeps copies of the workers' KV caches in a store, so that a request whose cache was lost continues without
// another prefill.
//
// The supervisor, which outlives all workers, is the Host: it runs the master and contributes all memory. Each worker has a Keeper,
// which saves and restores caches in the background. The store is only a cache. What it lacks, the engine computes again.
//
// An object is a block of package llm, and its key names the request and the block's first position. A request's keys and values
// have the same bits whoever computes them, so blocks from different owners may overlap.
package kvstore

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/store"
)

// leastBytes is the size of the smallest store that SizeFor returns.
const leastBytes = 16 << 20

// SizeFor returns the size of a store that holds caches of so many bytes without evicting any.
func SizeFor(cacheBytes int64) int64 { return max(cacheBytes+cacheBytes/4, leastBytes) }

// Host is the store's master and memory. The memory is committed as it is used.
type Host struct {
	*store.Client
	// Env is what the environment of a worker needs. It has the secret, which others could read on a command line.
	Env []string
}

// StartHost starts a store of so many bytes on the loopback interface. links is auto or tcp. The Host must be closed.
func StartHost(ctx context.Context, bytes int64, links string) (*Host, error) {
	secret, _ := knob.Secret.Get() // any text is valid
	secret = cmp.Or(secret, rand.Text())
	c, err := store.Open(ctx, store.Config{Memory: bytes, Links: links, Secret: secret})
	if err != nil {
		return nil, fmt.Errorf("starting the KV store: %w", err)
	}
	return &Host{c, []string{"SERRY_SECRET=" + secret}}, nil
}
