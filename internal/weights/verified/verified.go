// Package verified copies weights from a peer's memory, and checks them against the checksum that they had at their origin. That also
// detects what a transport's checks cannot: memory that was overwritten before or during the read.
package verified

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/transfer"
)

// ChunkBytes is the largest size that is read at once. It is small so that a copy never occupies a core for long.
const ChunkBytes = 512 << 10

// ErrCorrupt means that the bytes that arrived do not match their checksum.
var ErrCorrupt = errors.New("the weights fail their checksum: they have changed in the holder's memory, or on the way")

// Sum returns sum extended by parts, which must be in host memory. The checksum of no bytes is 0.
func Sum(sum uint32, parts ...[]byte) uint32 {
	for _, part := range parts {
		sum = wire.Checksum(sum, part)
	}
	return sum
}

// SumAnywhere is Sum for parts that may be on a GPU. It does not wait for any stream's work on them.
func SumAnywhere(sum uint32, parts ...[]byte) (uint32, error) {
	var staging []byte
	defer gpucopy.Release(&staging)
	for _, part := range parts {
		d, err := gpu.Locate(part)
		if d != nil && staging == nil {
			staging, err = gpucopy.Buffer(d)
		}
		if err != nil {
			return 0, err
		}
		if d == nil {
			sum = Sum(sum, part)
			continue
		}
		for piece := range slices.Chunk(part, len(staging)) {
			var c gpucopy.Copier
			c.Copy(d, staging, piece)
			if err := c.Wait(); err != nil {
				staging = nil // the copy may still write to it
				return 0, err
			}
			sum = Sum(sum, staging[:len(piece)])
		}
	}
	return sum, nil
}

// Options modify a Read.
type Options struct {
	Patience time.Duration         // how long the peer may send nothing
	Before   func(bytes int) error // if set, called before each chunk, for pacing and counting
}

// Read reads the requests into host or GPU memory. It returns ErrCorrupt unless their bytes, in order, have the given checksum. After an error the
// memory's contents are undefined, but Read does not write to it any more.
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
			if err := engineport.Transfer(ctx, peer, chunk, engineport.Patience{Limit: o.Patience}); err != nil {
				return err
			}
			for _, r := range chunk {
				var err error
				if sum, err = SumAnywhere(sum, r.Local); err != nil {
					return err
				}
			}
			chunk, bytes = chunk[:0], 0
		}
	}
	if sum != checksum {
		return ErrCorrupt
	}
	return nil
}
