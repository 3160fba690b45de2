package owner

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	// sumBlock is the unit in which the ranges of a stripe in memory are verified.
	sumBlock = 4 << 10
	// maxSumBytes bounds the memory of blockSums. That is enough for stripes of about 1,000 times as many bytes.
	maxSumBytes   = 32 << 20
	sumEntryBytes = 96
)

// blockSums caches, for each stripe that was read in part, the running checksum at the end of each block. The sums are computed at the
// first partial read, so puts pay nothing. They are keyed by content and not by address, so an entry never needs to be invalidated.
type blockSums struct {
	mu    sync.Mutex
	known map[content][]uint32
	bytes int
}

// content identifies the bytes of a stripe, wherever they are stored.
type content struct {
	piece            protocol.PieceID
	length, checksum uint32
}

// of returns the sums of a stripe, or nil if it does not have the expected content.
func (b *blockSums) of(expected content, stripe []byte) []uint32 {
	b.mu.Lock()
	sums := b.known[expected]
	b.mu.Unlock()
	if sums != nil {
		return sums
	}
	sums = make([]uint32, 1, len(stripe)/sumBlock+2)
	for block := range slices.Chunk(stripe, sumBlock) {
		sums = append(sums, wire.Checksum(sums[len(sums)-1], block))
	}
	if sums[len(sums)-1] != expected.checksum {
		return nil
	}
	b.keep(expected, sums)
	return sums
}

// keep adds an entry, and evicts arbitrary others to stay within maxSumBytes.
func (b *blockSums) keep(key content, sums []uint32) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.known == nil {
		b.known = map[content][]uint32{}
	}
	if b.known[key] != nil {
		return
	}
	b.bytes += sumEntryBytes + 4*len(sums)
	for other, old := range b.known {
		if b.bytes <= maxSumBytes {
			break
		}
		delete(b.known, other)
		b.bytes -= sumEntryBytes + 4*len(old)
	}
	b.known[key] = sums
}

func (b *blockSums) check(c *protocol.RangeCheck, stripe []byte) protocol.Status {
	sums := b.of(content{c.Piece, c.Length, c.Checksum}, stripe)
	c.Sum = 0
	if sums == nil {
		return protocol.Corrupt
	}
	for _, r := range c.Ranges {
		first, end := r.Offset/sumBlock, (r.Offset+r.Length+sumBlock-1)/sumBlock
		if wire.Checksum(sums[first], stripe[first*sumBlock:min(end*sumBlock, c.Length)]) != sums[end] {
			return protocol.Corrupt
		}
		c.Sum = wire.Checksum(c.Sum, stripe[r.Offset:][:r.Length])
	}
	return protocol.OK
}

// Check implements mover.Stager. It trusts the reader's description of a stripe rather than the segment's own pieces, because a lease keeps
// a stripe readable after the master has dropped it.
func (o *Owner) Check(_ context.Context, segment protocol.ID, checks []protocol.RangeCheck) error {
	s := o.findMemory(segment)
	if s == nil {
		return errors.New("the segment has left the pool")
	}
	return s.use(func() error {
		for i := range checks {
			c, size := &checks[i], uint64(len(s.memory))
			if c.Offset > size || uint64(c.Length) > size-c.Offset {
				return errors.New("a stripe is outside the segment")
			}
			c.Status = o.sums.check(c, s.memory[c.Offset:][:c.Length])
		}
		return nil
	})
}

func (o *Owner) findMemory(id protocol.ID) *Segment {
	o.memory.mu.Lock()
	defer o.memory.mu.Unlock()
	for _, s := range o.memory.segments {
		if s.ID() == id {
			return s
		}
	}
	return nil
}

func (o *Owner) serveCheck(ctx context.Context, _ peernet.Address, request []byte) ([]byte, error) {
	d := codec.Decoder{Rest: request}
	segment, checks := protocol.DecodeRangeChecks(&d)
	if !d.Complete() {
		return nil, protocol.ErrInvalid
	}
	if err := o.Check(ctx, segment, checks); err != nil {
		return nil, err
	}
	var e codec.Encoder
	for i := range checks {
		e.U8(uint8(checks[i].Status))
		e.U32(checks[i].Sum)
	}
	return e, nil
}
