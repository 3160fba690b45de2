package moe

import (
	"encoding/binary"
	"time"

	"github.com/serry-project/serry/pg"
)

const (
	idlePoll = 250 * time.Millisecond // how soon idle ranks admit a joiner, or start a repair
	busyPoll = 5 * time.Millisecond   // the same just after a change of the placements; a long load is polled ever less often
	bellTag  = 0x6d6f65
)

// idle waits after a round without steps, which all ranks know by the number of its AllReduce. A rank that gets
// a request wakes the others with a message, so they need not poll often. While experts are missing, requests wake nobody.
func (r *rank) idle(round uint64) {
	poll, refusal := min(idlePoll, r.patience), r.outage.refusal()
	if r.outage.status.Busy {
		poll = min(poll, max(busyPoll, time.Since(r.outage.changedAt)/10))
	}
	stop := r.stopping.Done()
	if r.stopping.Err() != nil {
		stop = nil
	}
	b := bell{group: r.world.Group, round: round, heard: make(chan *pg.Work, 1)}
	b.listen()
	defer b.stop()
	r.lanes.timer.Reset(poll)
	for ls := r.lanes; ; {
		if refusal != nil {
			ls.refuse(refusal)
		} else if r.outage.status.Missing == 0 && ls.hasRequest() {
			b.ring()
			return
		}
		select {
		case pass, open := <-ls.entrance():
			ls.start(pass, open)
		case e := <-ls.events:
			ls.handle(e)
		case <-stop:
			b.ring()
			return
		case work := <-b.heard:
			if b.rang(work) {
				return
			}
		case <-ls.timer.C:
			return
		}
	}
}

// bell wakes the ranks that are idle after the same round. It only saves time, so its errors are ignored.
type bell struct {
	group   *pg.Group
	round   uint64
	message [8]byte
	receive *pg.Work
	heard   chan *pg.Work
}

func (b *bell) listen() {
	if work, err := b.group.StartRecv(pg.U8(b.message[:]), -1, bellTag); err == nil {
		b.receive = work
		work.Then(func() { b.heard <- work })
	}
}

// rang reports whether a receive that has ended brings a message of this round.
func (b *bell) rang(work *pg.Work) bool {
	if _, err := work.Outcome(); err != nil {
		return false
	}
	current := binary.LittleEndian.Uint64(b.message[:]) == b.round
	if !current { // several ranks rang in an earlier round
		b.listen()
	}
	return current
}

func (b *bell) ring() {
	active, _ := b.group.Active()
	message := pg.U8(binary.LittleEndian.AppendUint64(nil, b.round))
	for rank, slot := range b.group.Slots() {
		if rank != b.group.Rank() && active.Has(slot) {
			_, _ = b.group.StartSend(message, rank, bellTag)
		}
	}
}

func (b *bell) stop() {
	if b.receive != nil {
		b.receive.Cancel(pg.ErrClosed)
	}
}
