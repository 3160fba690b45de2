package rma

import (
	"fmt"

	"github.com/serry-project/serry/device"
)

// Memory that cannot be read in place moves in rounds, each through one half of an outbox. While the target works on one half, the
// initiator works on the other. At most one request is open at a time.

// round is the part of a slice that fits in half an outbox and in one request.
type round struct {
	slice
	half    uint8
	entries []entry
}

// next makes r the round after previous, taken from the front of rest, and reports whether there is one to perform. If so, the caller then
// holds the queue's guard.
func (r *round) next(t *peerTask, rest *slice, previous *round) bool {
	if rest.bytes == 0 || !t.enter() {
		return false
	}
	rest.split(&r.slice, outboxBytes)
	r.half, r.entries = 1-previous.half, r.appendEntries(r.entries[:0], false)
	return true
}

// push performs a write.
func (l *peerLane) push(t *peerTask) error {
	id, err := l.outboxes.on(t.gpu)
	if err != nil {
		l.giveBack(t, err)
		return nil
	}
	rest, open, next := t.slice.clone(), &l.rounds[0], &l.rounds[1]
	for asked := false; ; open, next, asked = next, open, true {
		more := next.next(t, &rest, open)
		if more {
			t.outcome = next.copyPacked(l.copier.OnGPU(), halfOf(l.outboxes.own[id].Memory, next.half))
			if t.outcome == nil && t.list == &l.unsent {
				l.remote.markSent(l.lane)
				t.list = &l.sent
			}
			t.queue.leave()
		}
		if asked {
			if err := l.pulled(t, id, open); err != nil {
				return err
			}
		}
		if !more || t.outcome != nil {
			return nil
		}
		if err := l.askToPull(id, next, noFile); err != nil {
			return err
		}
	}
}

func (l *peerLane) askToPull(id uint8, r *round, fd int) error {
	e := l.control.start(peerPull)
	e.U8(r.half)
	e.U8(id)
	appendPeerEntries(e, r.entries)
	return l.control.send(fd)
}

// pulled waits until the target has copied a round out of the outbox.
func (l *peerLane) pulled(t *peerTask, id uint8, r *round) error {
	m, err := l.answer()
	m.close()
	if err == nil && peerStatus(m.first) == peerNeedsFile {
		if err = l.askToPull(id, r, l.outboxes.file(id)); err == nil {
			m, err = l.answer()
			m.close()
		}
	}
	if err == nil {
		l.accepted(t, &m)
	}
	return err
}

// fetch performs a read.
func (l *peerLane) fetch(t *peerTask) error {
	rest, ready, next := t.slice.clone(), &l.rounds[0], &l.rounds[1]
	var staged []byte // the half of the target's outbox that holds the round ready
	for ; ; ready, next = next, ready {
		more := next.next(t, &rest, ready)
		if more {
			t.queue.leave()
			e := l.control.start(peerStage)
			e.U8(next.half)
			appendPeerEntries(e, next.entries)
			if err := l.control.send(); err != nil {
				return err
			}
		}
		if staged != nil && t.enter() {
			t.outcome = ready.copyPacked(l.copier.OnGPU(), staged)
			t.queue.leave()
		}
		if !more {
			return nil
		}
		var err error
		if staged, err = l.staged(t, next); err != nil {
			return err
		}
	}
}

// staged waits until the target has copied a round into its outbox, and returns the memory that holds it, or nil if the task has ended.
func (l *peerLane) staged(t *peerTask, r *round) ([]byte, error) {
	m, err := l.answer()
	m.close()
	if err != nil || !l.accepted(t, &m) {
		return nil, err
	}
	name := importedOutbox{m.U8(), t.gpu}
	if !m.Complete() {
		return nil, errControl
	}
	box := l.outboxes.theirs[name]
	if box == nil {
		l.control.start(peerExport).U8(name.id)
		if m, err = l.call(); err != nil {
			return nil, err
		}
		box, err = l.outboxes.adopt(name, m.fd)
		m.close()
		if err != nil {
			l.giveBack(t, err)
			return nil, nil
		}
	}
	return halfOf(box, r.half), nil
}

// moveStaged moves a slice through an outbox.
func (l *peerLane) moveStaged(t *peerTask) error {
	if t.op == device.Write {
		return l.push(t)
	}
	return l.fetch(t)
}

// accepted reports whether the target has performed a round, and otherwise ends the task.
func (l *peerLane) accepted(t *peerTask, m *peerMessage) bool {
	switch peerStatus(m.first) {
	case peerOK:
		return true
	case peerFailed:
		l.giveBack(t, fmt.Errorf("at the peer: %s", m.Text()))
	default:
		t.outcome = errNoPeerAccess
	}
	return false
}
