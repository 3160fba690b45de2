package mover

import (
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/transfer"
)

// streamedRead is the size from which a get uses non-temporal stores, because its bytes would not stay in the core's cache anyway. Puts
// always use them, because a value is rarely read right after its put. That also holds on Skylake, where such stores are slower:
// the single pass hides the checksum, which saves more.
const streamedRead = 1 << 20

// cachedBytes is how much is copied with ordinary stores before it is summed, so that the checksum finds it in the core's cache.
const cachedBytes = 64 << 10

// workerBytes is the least data that justifies another worker for a copy within this process. Waking a thread, and then being woken by it,
// takes about as long as copying that much.
const workerBytes = 1 << 20

// copyOwn moves a chunk between host memory and a segment of this engine, and computes the checksums in the same pass. It reports
// whether the segment's key was valid. If it was not, the caller repeats the chunk through the engine, which returns the error.
func (b *Batch) copyOwn(regions *region.Table, spans []*Span, requests []transfer.Request) (ok bool) {
	stream := requests[0].Op == transfer.Write || b.bytes >= streamedRead
	regions.RLock() // keeps the keys from being revoked during the copy
	defer regions.RUnlock()
	ok = true
	sum(spans, func(i int, crc uint32) uint32 {
		r := &requests[i]
		src, err := regions.Resolve(r.Key, r.Offset, uint64(len(r.Local)), device.RemoteRead<<r.Op)
		ok = ok && err == nil
		if !ok {
			return 0
		}
		dst := r.Local
		if r.Op == transfer.Write {
			dst, src = src, dst
		}
		if stream {
			return wire.Stream(crc, dst, src)
		}
		for part := range slices.Chunk(dst, cachedBytes) {
			src = src[copy(part, src):]
			crc = wire.Checksum(crc, part)
		}
		return crc
	})
	return ok
}
