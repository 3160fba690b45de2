//go:build linux

package store_test

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
)

// A reader that the master has given up still reaches the owner, whose memory now holds another
// value. Without checksums, only the check of the lease keeps it from returning that.
func TestGetFailsIfItsLeaseHasExpired(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	const size = 64 * kib
	p := newPool(t, master.Config{ClientTTL: 2 * time.Second})
	owner, r := p.client(store.Config{Memory: size, Timeout: patience}), newRelay(t, p.cfg.Listen)
	reader := open(t, store.Config{Master: r.address, Links: "tcp", NoVerify: true, Timeout: patience})
	put(t, owner, "old", size, hard)
	items := []store.Item{{Key: "old", Buffers: [][]byte{make([]byte, size)}}}
	require.NoError(t, reader.Lease(ctx, items))
	defer items[0].Lease.Release()
	require.NoError(t, reader.GetBatch(ctx, items))
	require.True(t, bytes.Equal(value("old", size), items[0].Buffers[0]))

	r.directions[0].Lock() // its heartbeats no longer arrive
	defer r.directions[0].Unlock()
	eventually(t, "it is removed", func() bool { return outcome(owner.Remove(ctx, "old", force)) == "missing" })
	eventually(t, "its space is reused", func() bool { return owner.Upsert(ctx, "new", value("new", size), plain) == nil })
	soon, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	require.Error(t, reader.GetBatch(soon, items))
}
