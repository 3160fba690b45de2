package p2p

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg/internal/errs"
)

// takesInPlace reports whether the frames of a message can be written straight into the buffer of a receive. If not, the message is
// buffered until it is complete, and then fetched into the buffer.
func (c *Call) takesInPlace(m *message) bool { return m.id == 0 && c.device == nil }

// received is called when a receive's message is complete. It ends the receive, or starts to fetch the data if a GPU is involved. The
// caller holds p.mu.
func (p *Mailbox) received(c *Call) {
	if c.takesInPlace(c.msg) {
		p.end(c, c.msg.rank, nil)
		return
	}
	c.fetching = true
	go func() {
		defer bug.Caught()
		defer p.cfg.Guard()
		m := c.msg
		err := c.fetch(m)
		p.mu.Lock()
		defer p.mu.Unlock()
		p.flows[m.rank].in.doneWith(m)
		p.sendUpdates(m.rank) // confirm before the receive ends, because the process may exit right afterwards
		p.end(c, m.rank, err)
	}()
}

// fetch copies a complete message into the call's buffer when a GPU is involved. It cannot be cancelled, so it has its own deadlines.
func (c *Call) fetch(m *message) error {
	dst := c.data[:m.length]
	if c.device != nil {
		if err := c.mark.Wait(context.Background(), c.gpuLimit()); err != nil {
			return c.gpuError(err)
		}
	}
	if m.id == 0 {
		return c.copyOnGPU(dst, m.data)
	}
	le := binary.LittleEndian
	key := device.Key{ID: le.Uint64(m.data), Secret: le.Uint64(m.data[8:])}
	return c.read(m, []device.Request{{Op: device.Read, Key: key, Offset: le.Uint64(m.data[16:]), Local: dst}})
}

// read repeats a remote read until it succeeds, a GPU fails, the sender is evicted, or the time is up. A failed read does not lead to an
// eviction.
func (c *Call) read(m *message, requests []device.Request) error {
	const retryAfter = 10 * time.Millisecond
	p, limit := c.p, max(c.limit, c.p.cfg.Timeout)
	var (
		queue   device.Queue
		done    [1]device.Completion
		posted  bool
		failure = context.DeadlineExceeded
		wake    = make(chan struct{}, 1)
	)
	for begin := p.proc.Now(); p.proc.Now()-begin < limit; p.proc.Await(context.Background(), retryAfter, wake) {
		sender, ok := p.group.Member(m.rank)
		if err := p.group.Closed(); err != nil {
			return errs.During(c.String(), err)
		} else if !ok || sender.Inc != m.inc || sender.Remote == nil {
			return p.lostRank(m.rank, "the sender was lost, and with it the GPU memory of its message")
		}
		if queue == nil {
			queue = sender.Remote.NewQueue()
			defer queue.Drain(context.Background()) // the queue holds only reads, and for those Drain neither waits nor fails
		}
		if !posted {
			queue.Post(0, requests)
		}
		posted = queue.Poll(done[:]) == 0
		if posted {
			queue.Arm(func() { notify(wake) })
			continue
		}
		failure = done[0].Err
		if failure == nil {
			return nil
		} else if errors.Is(failure, gpu.ErrSticky) {
			return c.gpuError(failure)
		} else if errors.Is(failure, gpu.ErrPeerCopy) {
			return errs.During(c.String(), fmt.Errorf("cannot read the message from the GPU of rank %d: %w", p.cfg.Slots[m.rank], failure))
		}
	}
	return errs.During(c.String(), fmt.Errorf("cannot read the message from the GPU of rank %d within %v: %w", p.cfg.Slots[m.rank], limit, failure))
}

// doneWith records that a GPU message has been read or dropped, so that its sender can be told to free the data.
func (in *inflow) doneWith(m *message) {
	if m.id != 0 && m.inc == in.inc {
		in.read = append(in.read, m.id)
	}
}

// sendReadAcks tells a rank which of its GPU messages it may free. The caller holds p.mu.
func (p *Mailbox) sendReadAcks(rank int) {
	for in := &p.flows[rank].in; len(in.read) > 0; in.read = in.read[:len(in.read)-1] {
		var f device.Frame
		f.Flags, f.Completed = FlagRead, in.read[len(in.read)-1]
		if !p.sendControl(rank, in.inc, &f) {
			return
		}
	}
}
