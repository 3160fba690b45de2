// Package verified copies weights from a peer's memory, and checks them against the checksum that they had at their origin. That
// also finds what no transport can: memory that was overwritten before or during the read.
package verified

import (
	"context"
	"errors"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/transfer"
)

// ChunkBytes is the most that is read at once. It is small so that a copy never holds a core for long, and a stall shows soon.
const ChunkBytes = 512 << 10

// ErrCorrupt is the error of a copy that has arrived with other bytes than it should have.
var ErrCorrupt = errors.New("the weights fail their checksum: they have changed in the holder's memory, or on the way")

// Sum extends a checksum, which begins at 0, by host memory.
func Sum(sum uint32, parts ...[]byte) uint32 {
	for _, part := range parts {
		sum = wire.Checksum(sum, part)
	}
	return sum
}

// Options modify a Read.
type Options struct {
	Timeout      time.Duration         // for each chunk
	Before       func(bytes int) error // optional; is called before each chunk, to pace and count
	Unregistered bool                  // the local memory is not registered
}

// Read reads into host memory, and fails with ErrCorrupt unless the requests' bytes, in order, have the checksum. After an error the
// memory holds anything, and is not touched again.
func Read(ctx context.Context, peer *transfer.Peer, requests []transfer.Request, checksum uint32, o Options) error {
	var (
		chunk []transfer.Request
		bytes int
		sum   uint32
	)
	for i, rest := range requests {
		for len(rest.Local) > 0 {
			n := min(len(rest.Local), ChunkBytes-bytes)
			chunk, bytes = append(chunk, transfer.Request{Key: rest.Key, Offset: rest.Offset, Local: rest.Local[:n]}), bytes+n
			rest.Offset, rest.Local = rest.Offset+uint64(n), rest.Local[n:]
			if bytes < ChunkBytes && i < len(requests)-1 {
				break
			}
			if o.Before != nil {
				if err := o.Before(bytes); err != nil {
					return err
				}
			}
			if err := peer.Transfer(ctx, chunk, transfer.BatchOptions{Timeout: o.Timeout, UnregisteredLocal: o.Unregistered}); err != nil {
				return err
			}
			for _, r := range chunk {
				sum = Sum(sum, r.Local)
			}
			chunk, bytes = chunk[:0], 0
		}
	}
	if sum != checksum {
		return ErrCorrupt
	}
	return nil
}
