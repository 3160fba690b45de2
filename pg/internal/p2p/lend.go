package p2p

import (
	"cmp"
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// A send from GPU memory copies the data into the pool, and sends a reference in its place:
//
//	0 key (16)   16 offset
//
// The frame has Header.Phase set to phaseReference, and the data's length in Header.CallDigest. That length is used to match receives, and
// counts against the window. The receive that takes the message reads the data (fetch.go). It then answers with FlagRead, and the sender
// frees the copy.
const (
	phaseReference = 1
	referenceBytes = 24
)

// lent tracks the GPU memory that one peer may read. Mailbox.mu guards it.
type lent struct {
	inc    uint32 // the peer's incarnation
	blocks []lentBlock
	chunks []lentChunk
	giveUp time.Duration // when a leaving process stops waiting for the peer's reads; 0: it is not waiting yet
}

type lentBlock struct {
	message uint64 // identifies the message: the Header.Seq of the frame with its reference
	b       []byte
	pool    *executor.Pool
}

// lentChunk is an allocation of the GPU memory pool that a peer may read. It stays registered between messages, because mapping it takes
// the peer a long time.
type lentChunk struct {
	memory *gpu.Memory
	key    device.Key
}

// add lets the peer read a block, and writes the reference to it.
func (l *lent) add(regions device.Registry, block lentBlock, reference []byte) error {
	memory, offset := gpu.Owner(block.b)
	if memory == nil {
		return errGPUsClosed
	}
	i := slices.IndexFunc(l.chunks, func(c lentChunk) bool { return c.memory == memory })
	if i < 0 {
		key, err := regions.Register(device.Span{Bytes: memory.Bytes}, device.RemoteRead)
		if err != nil {
			return err
		}
		i, l.chunks = len(l.chunks), append(l.chunks, lentChunk{memory, key})
	}
	le, key := binary.LittleEndian, l.chunks[i].key
	le.AppendUint64(le.AppendUint64(le.AppendUint64(reference[:0], key.ID), key.Secret), uint64(offset))
	l.blocks = append(l.blocks, block)
	return nil
}

// end frees the block of a message, if it is still lent.
func (l *lent) end(message uint64) {
	if i := slices.IndexFunc(l.blocks, func(b lentBlock) bool { return b.message == message }); i >= 0 {
		l.blocks[i].pool.Free(l.blocks[i].b)
		l.blocks = slices.Delete(l.blocks, i, i+1)
	}
}

// endAll revokes the peer's access, and frees all blocks.
func (l *lent) endAll(regions device.Registry) {
	for _, c := range l.chunks {
		regions.Revoke(c.key)
	}
	for _, b := range l.blocks {
		b.pool.Free(b.b)
	}
	*l = lent{}
}

// reviewLent frees what was lent to a process that is not a member any more.
func (p *Mailbox) reviewLent(rank int) {
	if l := &p.flows[rank].lent; len(l.chunks) > 0 {
		if m, ok := p.group.Member(rank); !ok || m.Inc != l.inc {
			l.endAll(p.cfg.Regions)
		}
	}
}

// unread reports whether a leaving process should still wait for a rank to read its messages.
func (p *Mailbox) unread(rank int) bool {
	l := &p.flows[rank].lent
	if len(l.blocks) == 0 {
		l.giveUp = 0
		return false
	}
	l.giveUp = cmp.Or(l.giveUp, p.proc.Now()+min(p.cfg.Timeout, longestLimit))
	return p.proc.Now() < l.giveUp
}

// transmitReference transmits a send from GPU memory, by sending a reference to a copy of the data.
func (c *Call) transmitReference(ctx context.Context, mayWait bool) error {
	if !mayWait {
		return errWouldBlock
	}
	if err := c.awaitStream(ctx); err != nil {
		return err
	}
	if err := c.lend(); err != nil {
		return err
	}
	f := &c.frame
	f.Phase, f.CallDigest, f.Loan = phaseReference, uint64(len(c.data)), nil
	f.Total, f.Length, f.Payload = referenceBytes, referenceBytes, c.reference[:]
	if err := c.sendFrame(ctx, f, true); err != nil {
		c.p.Exclusive(func() { c.p.flows[c.rank].lent.end(f.Seq) })
		return err
	}
	c.off = len(c.data)
	return nil
}

// awaitStream waits until the caller's stream has produced the data, or until the send is cancelled or times out.
func (c *Call) awaitStream(ctx context.Context) error {
	const lookEvery = 10 * time.Millisecond
	for begin := c.p.proc.Now(); ; {
		if reached, err := c.mark.ReachedWithin(lookEvery); err != nil {
			return c.gpuError(err)
		} else if reached {
			return nil
		}
		if err := c.interrupted(ctx); err != nil {
			return err
		}
		if c.p.proc.Now()-begin > c.gpuLimit() {
			return c.gpuError(c.mark.Late(c.gpuLimit()))
		}
	}
}

// lend copies the data into the pool, and makes the reference.
func (c *Call) lend() error {
	p, block := c.p, lentBlock{message: c.frame.Seq}
	err := p.gpus.with(p.cfg.Pools, c.device, func(x *executor.Executor) (err error) {
		block.pool = x.Pool
		block.b, err = x.Alloc(len(c.data))
		return err
	})
	if err != nil {
		return c.gpuError(err)
	}
	if err := c.copyOnGPU(block.b, c.data); err != nil {
		return err
	}
	p.Exclusive(func() {
		p.reviewLent(c.rank)
		l := &p.flows[c.rank].lent
		if err = p.sendError(c); err == nil {
			l.inc, err = c.dst.Inc, l.add(p.cfg.Regions, block, c.reference[:])
		}
	})
	if err != nil {
		block.pool.Free(block.b)
	}
	return err
}
