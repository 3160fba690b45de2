package rma

import (
	"cmp"
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/region"
)

// streamLane is a lane whose slices are messages on a byte stream, which the target's session answers.
type streamLane struct {
	*lane
	pipe pipe
	view *region.View // the target's regions, with single-copy access

	// Guarded by lane.sending:
	out      sender
	outQueue *queue // the queue whose memory out is sending, or nil
	outEpoch uint64
	head     []byte
	entries  []entry
	ranges   []region.Range
	direct   buffers
	outStage localStage
	probe    leaseProbe

	// Guarded by lane.receiving:
	in        receiver
	inStage   localStage
	replySize int
	inPayload bool // the reply to the oldest sent slice has been read, and its payload follows
}

func newStreamLane(r *Remote, p *path, c *connection) *lane {
	l := &streamLane{lane: newLane(r, p, c.id, c.transport), pipe: c.pipe, view: c.view, replySize: c.replySize}
	l.carrier, l.permit, l.pacer = l, c.permit, pacer{rtt: c.rtt, local: c.loopback}
	l.longPulls, l.socket = c.longPulls, c.socket
	r.clock.set(c.theirTime, now())
	l.in.pipe, l.in.checksum, l.out.pipe, l.out.checksum = c.pipe, c.checksum, c.pipe, c.checksum
	return l.lane
}

func (l *streamLane) close() { l.pipe.close() }

func (l *streamLane) free() {
	l.pipe.free()
	gpucopy.Release(&l.outStage.buffer)
	gpucopy.Release(&l.inStage.buffer)
}

func (l *streamLane) send(wait bool) (done bool, err error) {
	for more := true; more; {
		if l.out.done() {
			if more, err = l.begin(wait); err != nil {
				return false, err
			}
		}
		for !l.out.done() {
			moved, err := l.sendStep()
			switch {
			case err != nil || !moved && !wait:
				return false, err
			case !moved:
				err = l.pipe.waitSend()
			case l.out.done():
				l.out.start(nil)
				gpucopy.Release(&l.outStage.buffer)
				err = l.pipe.flush()
			}
			if err != nil {
				return false, err
			}
		}
		if !wait {
			break
		}
	}
	return true, err
}

func (l *streamLane) sendStep() (moved bool, err error) {
	select {
	case <-l.ended:
		return false, errDrained
	default:
	}
	if q := l.outQueue; q != nil {
		if !q.enter(l.outEpoch) {
			return false, errDrained
		}
		defer q.leave()
	}
	moved, err = l.out.step()
	if moved {
		l.steps.Add(1)
	}
	return moved, err
}

// begin takes the next slice, if there is one, and either performs it directly or starts its message. own is set if the caller is the
// lane's goroutine.
func (l *streamLane) begin(own bool) (taken bool, err error) {
	s, q, epoch := l.remote.nextUnsent(l.lane)
	switch {
	case s == nil:
		return false, nil
	case q == nil:
		l.outQueue, l.head = nil, appendRequest(l.head[:0], kindFence, s.fence, nil)
		l.out.start(l.head)
	case !q.enter(epoch):
		l.remote.finish(l.lane, &l.unsent, nil)
		return true, nil
	default:
		defer q.leave()
		if !s.writes() && l.readMapped(s) {
			return true, nil
		}
		if l.view != nil && !s.writes() {
			if err := l.readDirectly(s); err != region.ErrOnGPU {
				return true, err
			}
		}
		if err := l.encode(s); err != nil {
			l.remote.finish(l.lane, &l.unsent, err)
			return true, nil
		}
	}
	wakeReader := own || !s.inline
	l.remote.markSent(l.lane)
	if wakeReader {
		signal(l.replies)
	}
	return true, nil
}

// encode starts the message of a slice. An error fails only the slice, not the lane.
func (l *streamLane) encode(s *slice) error {
	k := kindRead
	if s.writes() {
		k = kindWrite
		if l.view != nil && s.gpu == nil {
			k = kindPull
			if memory := region.Owner(s.work.requests[s.start.request].Local); memory != nil && s.bytes > inlineBytes {
				l.remote.share(leased{local: memory})
			}
		}
	}
	l.entries = s.appendEntries(l.entries[:0], k == kindPull)
	l.outQueue, l.head = nil, appendRequest(l.head[:0], k, l.expiry(s.work), l.entries)
	l.out.start(l.head)
	if k == kindWrite {
		l.outQueue, l.outEpoch = s.work.queue, s.work.epoch
		if err := cmp.Or(l.outStage.add(s, &l.out.payload), l.outStage.move(s)); err != nil {
			l.out.start(nil)
			return err
		}
	}
	return nil
}

// expiry returns the word with which the requests of a work expire, or 0. Within a host no
// partition can hide that the initiator has hung up, so none is needed.
func (l *streamLane) expiry(w *work) uint64 {
	if w.deadline == 0 || l.path.kind != network {
		return 0
	}
	return l.remote.clock.expiry(l.remote.silence.since(device.Write), w.deadline)
}

// readMapped performs a read into host memory by copying from mapped regions. It returns false if that is not possible.
func (l *streamLane) readMapped(s *slice) bool {
	key, mapped := s.work.requests[s.start.request].Key, &l.remote.mappings
	if !region.Mappable(key) || s.gpu != nil || l.transport != "cma" && l.transport != "shm" {
		return false
	}
	l.entries = s.appendEntries(l.entries[:0], false)
	s.addLocal(&l.direct)
	done := mapped.gather(l.direct.rest(), l.entries, 0, &l.probe, nil)
	l.direct.reset()
	if !done {
		l.remote.share(leased{key: key})
		return false
	}
	l.steps.Add(1)
	l.remote.finish(l.lane, &l.unsent, nil)
	return true
}

// readDirectly performs a read from a process on this host with a single copy. It returns region.ErrOnGPU if the target must serve it
// instead.
func (l *streamLane) readDirectly(s *slice) error {
	l.entries, l.ranges = s.appendEntries(l.entries[:0], false), l.ranges[:0]
	for i := range l.entries {
		e := &l.entries[i]
		l.ranges = append(l.ranges, region.Range{Key: e.key, Offset: e.offset, Extent: e.extent})
	}
	defer gpucopy.Release(&l.outStage.buffer)
	if err := l.outStage.add(s, &l.direct); err != nil {
		l.remote.finish(l.lane, &l.unsent, err)
		return nil
	}
	part, err := l.view.Read(l.direct.rest(), l.ranges)
	l.direct.reset()
	l.steps.Add(1)
	switch {
	case err == nil:
		err = l.outStage.move(s)
	case errors.Is(err, cma.ErrGone), errors.Is(err, cma.ErrRefused), err == region.ErrOnGPU:
		return err
	default:
		err = s.refused(part, statusErrors[statusOf(err)])
	}
	l.remote.finish(l.lane, &l.unsent, err)
	return nil
}

func (l *streamLane) receive(wait bool) (done bool, err error) {
	for {
		s := l.remote.oldestSent(l.lane)
		if s == nil {
			return true, nil
		}
		for finished := false; !finished; {
			var moved bool
			moved, finished, err = l.receiveStep(s)
			if moved {
				l.steps.Add(1)
				if !finished { // Remote.finish records the last step
					l.remote.silence.end(now())
				}
			} else if err == nil && !wait {
				return false, nil
			} else if err == nil {
				err = l.pipe.waitRecv(0)
			}
			if err != nil {
				return false, err
			}
		}
	}
}

func (l *streamLane) receiveStep(s *slice) (moved, finished bool, err error) {
	wanted := s.work != nil && s.work.queue.enter(s.work.epoch)
	if wanted {
		defer s.work.queue.leave()
	}
	var outcome error
	switch {
	case !l.inPayload:
		b, err := l.in.peek(l.replySize)
		if b == nil {
			return false, false, err
		}
		st, part, err := parseReply(b)
		l.in.consume(l.replySize)
		if err != nil {
			return false, false, err
		}
		if theirs := timeOf(b); theirs != 0 {
			l.remote.clock.improve(theirs, now())
		}
		outcome = statusErrors[st]
		if wanted && st != statusOK && st != statusChecksum {
			outcome = s.refused(part, outcome)
		}
		l.inPayload = st == statusOK && s.work != nil && !s.writes()
		if l.inPayload {
			l.in.expect(s.bytes)
			if wanted {
				err = l.inStage.add(s, &l.in.payload)
			}
			return true, false, err
		}
	case l.in.missing > 0 && wanted:
		moved, err = l.in.step()
		return moved, false, err
	case l.in.missing > 0:
		moved, err = l.in.skip()
		return moved, false, err
	default:
		done, intact, err := l.in.finish()
		if !done {
			return false, false, err
		}
		l.inPayload = false
		if !intact {
			outcome = errChecksum
		} else if wanted {
			outcome = l.inStage.move(s)
		}
		gpucopy.Release(&l.inStage.buffer)
	}
	l.remote.finish(l.lane, &l.sent, outcome)
	return true, true, nil
}
