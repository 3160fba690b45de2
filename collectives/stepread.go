package collectives

import (
	"slices"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
)

// Over RDMA and between GPUs, a large message of a schedule carries only the extents of its values. The receiver reads each value into the
// output if it is stored there, and otherwise into scratch memory. The caller's memory stays exported until the operation ends, after the
// completion hop. Scratch memory and staging buffers are reused after the wave, so the receiver confirms reads of those.

// stepRead is the read for a Recv step.
type stepRead struct {
	*read
	step    int
	release bool // the sender waits for a confirmation that the read has finished
}

// readWindow is how many Recv steps of a wave may be read at once.
const readWindow = 16

// describe makes f carry the extents of a Send step's values. It fails if memory cannot be registered.
func (r *run) describe(l *lane, s *plan.Step, f *device.Frame) error {
	c, o := r.c, r.o
	f.Flags, f.Payload, o.remote.bulk = flagExtents, c.outbox.frame(extentBytes * len(s.Values))[:0], true
	for _, v := range s.Values {
		if val := &l.values[v]; len(val.b) > 0 {
			if err := r.backend.export(r, l, val, f); err != nil {
				return err
			}
		}
	}
	f.Total = max(f.Total, f.Offset+uint64(len(f.Payload)))
	return nil
}

// readAhead starts the reads for the next Recv steps of a wave whose extents have arrived, so that they overlap.
func (r *run) readAhead(l *lane) {
	n := r.c.inbox.described.Load()
	if n == l.seen && l.step < l.lookAgain {
		return
	}
	l.seen, l.lookAgain = n, len(r.s.Steps)
	for i, left := l.step, readWindow; i < len(r.s.Steps); i++ {
		s := &r.s.Steps[i]
		if s.Do != plan.Recv || s.Stage != 0 && r.o.Ver.peers[s.Peer].Arena != nil {
			continue
		}
		if l.readOf(i) == nil {
			if m, ok := r.c.inbox.message(r.key(l, s)); ok && m.flags&flagExtents != 0 {
				_ = r.startRead(l, i, m) // if the length is wrong, the Recv step reports that when it runs
			}
		}
		left--
		if left == readWindow/2 {
			l.lookAgain = i
		} else if left == 0 {
			return
		}
	}
}

func (l *lane) readOf(step int) *stepRead {
	if i := slices.IndexFunc(l.reads, func(x stepRead) bool { return x.step == step }); i >= 0 {
		return &l.reads[i]
	}
	return nil
}

// startRead allocates the memory for the values of a Recv step, and posts the read.
func (r *run) startRead(l *lane, step int, m message) error {
	c, o, s := r.c, r.o, &r.s.Steps[step]
	from := extents{list: m.Bytes}
	n, total := r.expectedAll(l, s)
	if r.carries(s, plan.Cell) || from.length() != n || n == 0 || m.total != uint64(max(total, len(m.Bytes))) {
		return c.wrongLength(o, s.Peer, int(m.total), total)
	}
	x := c.reader.newRead(o, o.Ver.peers[s.Peer])
	for _, v := range s.Values {
		val := r.inOutput(l, v)
		if size, _ := r.expected(l, v); !val.stored {
			val.b, val.whole = r.backend.scratch(l, size), nil
		}
		l.values[v], x.requests = val, from.into(x.requests, val.b)
	}
	c.inbox.forget(r.key(l, s))
	m.Free()
	l.reads, o.remote.bulk = append(l.reads, stepRead{x, step, m.flags&flagRelease != 0}), true
	if o.gpu.exec == nil || !x.queueOn(o.gpu.exec, o.Deadline) {
		x.done()
	}
	return nil
}

// finishRead reports whether the wave may continue past the read of its current step. On a GPU it may do so at once, because the copies are
// queued ahead of the later steps' work. gpuBackend.settled then finishes the read.
func (r *run) finishRead(l *lane) bool {
	return l.readOf(l.step).state == readQueued || r.endRead(l, l.step)
}

// endRead reports whether the read of a step is complete, and confirmed if its sender has asked for that.
func (r *run) endRead(l *lane, step int) bool {
	x := l.readOf(step)
	if !x.done() {
		return false
	}
	if x.release && !r.confirm(l, &r.s.Steps[step]) {
		return false
	}
	x.free()
	l.reads = slices.DeleteFunc(l.reads, func(x stepRead) bool { return x.step == step })
	return true
}
