package rma

import (
	"net"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/rails"
)

// If the target's port is too far from a region's GPU, the target grants no direct access to that memory. The adapter accesses a bounce
// buffer in the target's host memory instead. On request, the target copies between that buffer and the GPU, before a read and after a
// write. The messages are:
//
//	request  the buffer (1), the action (1), the entries of the slice
//	answer   a status (1), the index of the refused entry (4), the buffer's address and remote key
const (
	bounceFill  uint8 = iota // copy the entries into the buffer
	bounceName               // only return the buffer's address and key
	bounceEmpty              // copy the buffer into the entries

	bounceBuffers = 4 // the number of buffers per lane, which are used in turn
)

// bounces is the initiator's state of a lane's bounce buffers.
type bounces struct {
	buffers [bounceBuffers]bounceBuffer
	used    atomic.Bool

	// Guarded by lane.sending:
	next     int
	action   uint8
	prepared bool // the target's answer for the next unsent slice has been requested
}

// bounceBuffer is the initiator's record of one of the target's bounce buffers. The lane's sender owns it until the chain is posted, and
// then the lane's receiver until the chain has completed.
type bounceBuffer struct {
	index     uint8
	entries   []entry
	addr, key uint64
	named     bool
	status    status // the status of the last answer
	part      int
}

// buildBounced is like chainBuilder.build, for a slice that needs a bounce buffer.
func (l *railLane) buildBounced(s *slice) (lack, error) {
	l.mu.Lock()
	full := l.bounced == bounceBuffers
	l.mu.Unlock()
	if full {
		return lacksRoom, nil
	}
	x := &l.bounces
	b := &x.buffers[x.next]
	x.used.Store(true)
	if !x.prepared {
		b.index, b.entries, b.status = uint8(x.next), s.appendEntries(b.entries[:0], false), statusOK
		x.action = bounceFill
		if s.op == device.Write {
			x.action = bounceName
		}
		if s.op == device.Read || !b.named {
			return lacksBounce, nil
		}
	}
	if b.status != statusOK {
		return lacksNothing, s.refused(b.part, statusErrors[b.status])
	}
	return l.chain.buildPacked(s, b)
}

// askBounce sends a request about bounce buffer b, and stores the answer in b. The caller holds l.calling.
func (l *railLane) askBounce(b *bounceBuffer, action uint8) error {
	e := l.conn.control.begin()
	e.U8(controlBounce)
	e.U8(b.index)
	e.U8(action)
	appendPeerEntries(e, b.entries)
	d, err := l.ask()
	if err != nil {
		return err
	}
	b.status, b.part, b.addr, b.key = status(d.U8()), int(d.U32()), d.U64(), d.U64()
	if !d.Complete() || b.status >= statuses {
		return errControl
	}
	b.named = b.status == statusOK
	return nil
}

// emptyBounce makes the target copy a completed write from the bounce buffer to its regions. outcome is the write's error, and err is the
// lane's.
func (l *railLane) emptyBounce(s *slice, b *bounceBuffer) (outcome, err error) {
	l.calling.Lock()
	defer l.calling.Unlock()
	err = l.askBounce(b, bounceEmpty)
	if err != nil || b.status == statusOK {
		return nil, err
	}
	if !s.work.queue.enter(s.work.epoch) {
		return errDrained, nil
	}
	defer s.work.queue.leave()
	return s.refused(b.part, statusErrors[b.status]), nil
}

// bounceStage holds the target's bounce buffers for one lane. It is guarded by railSession.answering.
type bounceStage struct {
	buffers [bounceBuffers]*rails.Buffer
	entries []entry
	regionParts
}

func (x *railSession) bounce(d *codec.Decoder, e *codec.Encoder) (err error) {
	stage := &x.stage
	index, action := d.U8(), d.U8()
	var bytes uint64
	stage.entries, bytes, err = parsePeerEntries(d, stage.entries[:0])
	if err != nil || bytes > maxSliceBytes || index >= bounceBuffers || action > bounceEmpty || x.farGPU == nil {
		return errControl
	}
	if stage.buffers[index] == nil {
		if stage.buffers[index], err = x.rail.NewBounceBuffer(x.farGPU); err != nil {
			appendOutcome(e, err)
			return nil
		}
	}
	b, outcome, part := stage.buffers[index], statusOK, 0
	if action != bounceName {
		x.mu.Lock() // so that a fence waits for the copy
		defer x.mu.Unlock()
		if x.fenced || action == bounceEmpty && !x.gate.admits(now()) {
			return net.ErrClosed
		}
		outcome, part = x.copyBounced(b.Bytes, [...]device.Op{bounceFill: device.Read, bounceEmpty: device.Write}[action])
	}
	appendOutcome(e, nil)
	e.U8(uint8(outcome))
	e.U32(uint32(part))
	e.U64(b.Addr)
	e.U64(b.RemoteKey)
	return nil
}

// copyBounced copies the request's entries between the regions and buffer. If it refuses an entry, it returns the status and that entry's
// index.
func (x *railSession) copyBounced(buffer []byte, op device.Op) (_ status, part int) {
	table, stage := x.server.table, &x.stage
	table.RLock()
	defer table.RUnlock()
	defer stage.reset()
	for i, e := range stage.entries {
		b, err := table.Resolve(e.key, e.offset, e.extent, device.RemoteRead<<op)
		if err != nil {
			return statusOf(err), i
		}
		stage.parts = append(stage.parts, regionPart{b[:e.length], table.GPU(e.key)})
	}
	return x.server.gpuStatus(stage.copyPacked(op, buffer)), 0
}

// noteGrant records whether a grant for GPU memory requires bounce buffers or flushes from this session.
func (x *railSession) noteGrant(g rails.Grant, holder *gpu.Device) {
	if g.Bounce {
		x.farGPU = holder
	}
	if g.Flush && !slices.Contains(x.gpus, holder) {
		x.gpus = append(x.gpus, holder)
	}
}

// freeBounces frees the session's bounce buffers, after its last request.
func (x *railSession) freeBounces() {
	for _, b := range x.stage.buffers {
		if b != nil {
			x.rail.Free(b)
		}
	}
}
