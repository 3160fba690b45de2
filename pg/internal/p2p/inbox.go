package p2p

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/pg/internal/errs"
)

// message is an incoming message, from the arrival of its first part until it is received or dropped. Mailbox.mu guards it.
type message struct {
	key             // the sender and the tag
	data     []byte // the bytes that have arrived so far, in the message's own buffer or in the receiver's
	total    int    // the total bytes in the message's frames
	length   int    // the bytes that the receive gets; it differs from total for a message from GPU memory
	id       uint64 // if not 0, data is a reference to GPU memory (lend.go), and this is the sender's number for it
	inc      uint32
	version  uint64
	order    uint64
	receiver *Call           // the matched receive, or nil
	released bool            // the message no longer counts against the window
	landing  *device.Landing // lets the link read directly into the receiver's buffer

	fromJoiner bool // the sender was on probation
}

func (m *message) whole() bool { return len(m.data) == m.total }

// add appends a part, unless the link has already read it into place. append would copy it onto itself.
func (m *message) add(part []byte) {
	room := m.data[len(m.data):cap(m.data)]
	if len(part) > 0 && len(room) >= len(part) && &room[0] == &part[0] {
		m.data = m.data[:len(m.data)+len(part)]
		return
	}
	m.data = append(m.data, part...)
}

// The unexported methods of Mailbox in this file are called with p.mu held.

// startReceive matches a receive with an unexpected message, which may still be arriving. If there is none, it posts the receive, or fails
// it if no message can come any more. If unlock is set, it releases p.mu while it copies the buffered data.
func (p *Mailbox) startReceive(c *Call, unlock bool) {
	for m := p.matchOrPost(c); m != nil; m = p.matchOrPost(c) {
		if !c.takesInPlace(m) {
			m.receiver, c.msg = c, m
			if m.whole() {
				p.received(c)
			}
			p.sendUpdates(m.rank)
			return
		}
		had := m.data
		m.receiver, c.msg, m.data = c, m, c.data[:len(had):len(c.data)]
		c.copying = unlock
		if unlock {
			p.mu.Unlock()
		}
		copy(c.data, had)
		if unlock {
			p.mu.Lock()
			c.copying = false
		}
		if m.receiver == c { // otherwise the message was dropped during the copy, and the loop tries the next one
			if m.whole() {
				p.end(c, m.rank, nil)
			}
			p.sendUpdates(m.rank)
			return
		}
	}
}

// matchOrPost removes and returns the oldest unexpected message that matches c. If it returns nil, it has posted or ended c.
func (p *Mailbox) matchOrPost(c *Call) *message {
	epoch, over := p.receiveEpoch()
	m := p.oldestMatch(c.key, epoch)
	for m != nil && !c.fits(m) && p.blamesSender(m) {
		p.reject(c, m)
		m = p.oldestMatch(c.key, epoch)
	}
	if m != nil {
		if !c.fits(m) {
			p.end(c, m.rank, sizeError(c, m))
			return nil
		}
		p.remove(m)
		p.flows[m.rank].in.release(m)
		return m
	}
	err := over
	if err == nil {
		err = p.group.Closed()
	}
	if err != nil {
		p.end(c, Anybody, err)
	} else if err = p.sendersLost(c.rank); err != nil {
		p.end(c, Anybody, err)
	} else {
		p.post(c)
	}
	return nil
}

func sizeError(c *Call, m *message) error {
	who := "it"
	if c.rank == Anybody {
		who = fmt.Sprintf("rank %d", c.p.cfg.Slots[m.rank])
	}
	return errs.During(c.String(), fmt.Errorf("%s sent %d bytes, the buffer has %d", who, m.length, len(c.data)))
}

// receiveEpoch returns the latest epoch whose messages may be received now. Only a Raise group without KeepMessages has such a limit.
func (p *Mailbox) receiveEpoch() (uint64, error) {
	epoch, over := p.group.Epoch()
	if !p.cfg.Raise || p.cfg.KeepMessages {
		epoch = ^uint64(0)
	}
	return epoch, over
}

// oldestMatch returns the oldest unexpected message that matches k and was sent in the given version or earlier, or nil.
func (p *Mailbox) oldestMatch(k key, epoch uint64) (m *message) {
	low, high := k.rank, k.rank
	if k.rank == Anybody {
		low, high = 0, len(p.flows)-1
	}
	for r := low; r <= high; r++ {
		if q := p.unexpected[key{r, k.tag}]; len(q) > 0 && q[0].version <= epoch && (m == nil || q[0].order < m.order) {
			m = q[0]
		}
	}
	return m
}

// sendersLost returns a loss error if no active rank can send to a receive from the given rank, which may be Anybody.
func (p *Mailbox) sendersLost(rank int) error {
	v := p.group.Version()
	if rank != Anybody {
		if v.Ranks.Has(rank) {
			return nil
		}
		return p.lostRank(rank, "the sender is no longer active")
	}
	var lost []int
	for r := range p.group.Size() {
		if r == p.cfg.Rank {
			continue
		}
		if v.Ranks.Has(r) {
			return nil
		}
		lost = append(lost, r)
	}
	return p.group.LossError(lost, v.Epoch, "no other rank is active")
}

// post adds a receive to the posted ones, at the position given by the order of the calls. If a sender is waiting for room in the window,
// it is told the receive's tag.
func (p *Mailbox) post(c *Call) {
	if c.order == 0 {
		p.lastOrder++
		c.order = p.lastOrder
	}
	q := p.posted[c.key]
	i, _ := slices.BinarySearchFunc(q, c.order, func(x *Call, n uint64) int { return int(int64(x.order - n)) })
	p.posted[c.key] = slices.Insert(q, i, c)
	for r := range p.flows {
		if in := &p.flows[r].in; in.asked && (c.rank == r || c.rank == Anybody) {
			in.wants = true
			p.sendUpdates(r)
		}
	}
}

// unpost removes a receive from the posted ones.
func (p *Mailbox) unpost(c *Call) {
	q := slices.DeleteFunc(p.posted[c.key], func(x *Call) bool { return x == c })
	p.posted[c.key] = q
	if len(q) == 0 {
		delete(p.posted, c.key)
	}
}

// withdraw cancels a receive. The part of its message that has arrived is kept for the next receive.
func (p *Mailbox) withdraw(c *Call) {
	p.unpost(c)
	if m := c.msg; m != nil {
		m.landing.End()
		m.receiver, c.msg = nil, nil
		m.data = append(make([]byte, 0, min(m.total, max(len(m.data), Window))), m.data...)
		p.unexpected[m.key] = append(p.unexpected[m.key], m)
	}
}

// postedTags returns the tags of the posted receives that a rank could satisfy.
func (p *Mailbox) postedTags(rank int) (tags []uint32) {
	for k := range p.posted {
		if (k.rank == rank || k.rank == Anybody) && !slices.Contains(tags, k.tag) {
			tags = append(tags, k.tag)
		}
	}
	slices.Sort(tags)
	return tags
}

// onPart handles a frame with a part of a message.
func (p *Mailbox) onPart(in *inflow, k key, f *device.Frame) {
	m := in.partial
	if f.Offset == 0 {
		if in.rejected {
			return
		}
		m = &message{key: k, total: int(f.Total), length: int(f.Total), inc: f.Inc, version: f.Version}
		m.fromJoiner = f.SetDigest == fromJoiner
		if f.Phase == phaseReference {
			m.id, m.length = f.Seq, int(f.CallDigest)
		}
		if f.Version < p.minEpoch || f.Total > maxMessage || m.id != 0 && (f.Total != referenceBytes || f.CallDigest > maxMessage) {
			in.doneWith(m)
			return
		}
		p.lastOrder++
		m.order = p.lastOrder
		in.partial = m
		p.deliver(in, m)
	}
	if m == nil || int(f.Offset) != len(m.data) || len(m.data)+int(f.Length) > m.total {
		return
	}
	m.add(m.landing.Take(f))
	if m.receiver != nil && !m.whole() && m.receiver.takesInPlace(m) {
		if m.landing == nil {
			m.landing = new(device.Landing)
		}
		m.landing.Offer(f, m.receiver.data[:m.total])
	}
	if m.whole() {
		m.landing.End()
		in.partial = nil
		if c := m.receiver; c != nil && !c.copying {
			p.received(c)
		}
	}
}

// deliver gives a new message to the oldest matching receive, or else keeps it as unexpected.
func (p *Mailbox) deliver(in *inflow, m *message) {
	if epoch, _ := p.receiveEpoch(); len(p.unexpected[m.key]) == 0 && m.version <= epoch {
		for {
			var c *Call
			for _, r := range [...]int{m.rank, Anybody} {
				if q := p.posted[key{r, m.tag}]; len(q) > 0 && (c == nil || q[0].order < c.order) {
					c = q[0]
				}
			}
			if c == nil {
				break
			}
			if !c.fits(m) && p.blamesSender(m) {
				p.reject(c, m)
				in.partial = nil
				return
			}
			p.unpost(c)
			if c.fits(m) {
				m.receiver, c.msg, m.released = c, m, true
				if c.takesInPlace(m) {
					m.data = c.data[:0:m.total]
				}
				return
			}
			p.end(c, m.rank, sizeError(c, m))
		}
	}
	m.data = make([]byte, 0, min(m.total, Window))
	p.unexpected[m.key] = append(p.unexpected[m.key], m)
	in.held += cost(m)
}

// remove removes a message from the unexpected ones.
func (p *Mailbox) remove(m *message) {
	q := p.unexpected[m.key]
	i := slices.Index(q, m)
	if i == 0 {
		q[0] = nil // otherwise the backing array would keep the message's data alive
		q = q[1:]
	} else if i > 0 {
		q = slices.Delete(q, i, i+1)
	}
	p.unexpected[m.key] = q
	if len(q) == 0 {
		delete(p.unexpected, m.key)
	}
}

// dropPartial drops a flow's partly arrived message, whose rest will not come. If a receive had matched it, that receive looks for another
// message.
func (p *Mailbox) dropPartial(in *inflow) {
	m := in.partial
	if m == nil {
		return
	}
	in.partial = nil
	if c := m.receiver; c != nil {
		m.landing.End()
		m.receiver, c.msg = nil, nil
		if !c.copying {
			p.startReceive(c, false)
		}
		return
	}
	p.remove(m)
	in.release(m)
}

// dropUnexpected drops the unexpected messages for which gone returns true.
func (p *Mailbox) dropUnexpected(gone func(*message) bool) {
	for k, q := range p.unexpected {
		in := &p.flows[k.rank].in
		q = slices.DeleteFunc(q, func(m *message) bool {
			if !gone(m) {
				return false
			}
			in.release(m)
			in.doneWith(m)
			if in.partial == m {
				in.partial = nil
			}
			return true
		})
		p.unexpected[k] = q
		if len(q) == 0 {
			delete(p.unexpected, k)
		}
	}
}

// trimOldIncarnations limits the messages from earlier incarnations of a rank to Window bytes, by dropping the oldest incarnations. It
// drops all messages of an incarnation together, which looks to the receiver as if that process had died earlier.
func (p *Mailbox) trimOldIncarnations(rank int) {
	in := &p.flows[rank].in
	in.heldOld = 0
	for k, q := range p.unexpected {
		for _, m := range q {
			if k.rank == rank {
				m.released = false
				in.heldOld += cost(m)
			}
		}
	}
	for in.heldOld > Window {
		oldest := in.inc
		for k, q := range p.unexpected {
			if k.rank == rank {
				oldest = min(oldest, q[0].inc) // each queue is in order, so its first message is the oldest
			}
		}
		if oldest == in.inc {
			return
		}
		p.dropUnexpected(func(m *message) bool { return m.rank == rank && m.inc == oldest })
	}
}

// Resume lets messages continue after a loss. Without KeepMessages, it drops the messages from epochs before min. It calls advance under
// the lock, which must move Group.Epoch past the loss.
func (p *Mailbox) Resume(min uint64, advance func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	advance()
	if !p.cfg.KeepMessages {
		p.minEpoch = min
		p.dropUnexpected(func(m *message) bool { return m.version < min })
	}
	p.review()
}

// Wake checks all waiting calls again, after a new version or the end of the group.
func (p *Mailbox) Wake() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.review()
}

// review ends the calls that can no longer complete, and matches or starts the others again.
func (p *Mailbox) review() {
	_, over := p.group.Epoch()
	if over == nil {
		over = p.group.Closed()
	}
	for r := range p.flows {
		in := &p.flows[r].in
		m := in.partial
		if m == nil {
			continue
		}
		if x, ok := p.group.Member(r); !ok || x.Inc != m.inc || m.receiver != nil && over != nil {
			p.dropPartial(in) // the rest will not come; its receive then gets the error
		}
	}
	var cs []*Call
	for _, q := range p.posted {
		cs = append(cs, q...)
	}
	slices.SortFunc(cs, func(a, b *Call) int { return int(int64(a.order - b.order)) })
	clear(p.posted)
	for _, c := range cs {
		p.startReceive(c, false)
	}
	for r := range p.flows {
		out := &p.flows[r].out
		out.queue = slices.DeleteFunc(out.queue, func(c *Call) bool {
			err := p.sendError(c)
			if err != nil {
				p.end(c, Anybody, err)
			}
			return err != nil
		})
		p.reviewUnconfirmed(out)
		p.reviewLent(r)
		p.startNextSend(r)
		p.sendUpdates(r)
	}
	p.applyLosses()
}
