// Package kvstore keeps copies of the workers' KV caches in a store, so that a request whose cache was lost continues without another
// prefill.
//
// The supervisor, which outlives all workers, is the Host: it runs the master and contributes all memory. Each worker has a Keeper, which
// saves and restores caches in the background. The store is only a cache: the engine recomputes whatever it lacks.
//
// Each object is one cache block (see llm.Prefix.ReadBlock), and its key names the request and the block's first position. A request's keys
// and values have the same bits on every rank, so blocks from different owners may overlap.
package kvstore

import (
	"context"
	"crypto/rand"
	"fmt"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/store"
)

// minStoreBytes is the size of the smallest store that SizeFor returns.
const minStoreBytes = 16 << 20

// SizeFor returns the size of a store that holds cacheBytes of KV caches without evicting any.
func SizeFor(cacheBytes int64) int64 { return max(cacheBytes+cacheBytes/4, minStoreBytes) }

// Host is the store's master and memory. The memory is committed as it is used.
type Host struct {
	*store.Client
	// Env holds the variables to add to a worker's environment. They carry the store's secret, which other users could read on a command
	// line.
	Env []string
}

// StartHost starts a store of the given size on the loopback interface. links is auto or tcp. The Host must be closed.
func StartHost(ctx context.Context, bytes int64, links string) (*Host, error) {
	var secret string
	var env []string
	if !keyfile.InEnvironment() { // otherwise the workers inherit it
		secret = rand.Text() + rand.Text() // long enough for SERRY_ENCRYPT
		env = []string{"SERRY_SECRET=" + secret}
	}
	c, err := store.Open(ctx, store.Config{Memory: bytes, Links: links, Secret: secret})
	if err != nil {
		return nil, fmt.Errorf("starting the KV store: %w", err)
	}
	return &Host{c, env}, nil
}
