package p2p

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/errs"
)

// Window is pg.Window.
const Window = 16 << 20

// MessageCost is what a message counts for in the window besides its bytes.
const MessageCost = 256

const maxMessage = 1 << 40 // more than any memory: it does not come from this code

// The window between two processes. The sender counts what it has sent, and says so with each message; the receiver knows
// what it holds of that. The difference is what it has received or dropped, and the sender hears of it: at each quarter of
// the window, or at once after it has asked, which it does when it must wait. Then it also hears under which tags receives
// wait: a message for one of them needs no room, and may go before those that do. So no receive waits for a message that
// stands in line behind others. All counts run from the first message of one process to the other: a frame more or less
// changes nothing, and with another incarnation they begin anew.

// Flags of a frame of KindP2P. With none of them: a part of a message, and Seq is what was sent with it.
const (
	FlagCredit = 1 // Completed: of what was sent, so much is not held any more
	FlagAsk    = 2 // Completed: what we know of the credit; asks for more
	FlagCancel = 3 // Seq: what was sent; the rest of the last message does not come
	FlagWants  = 4 // Seq: what was sent, as we know it; the payload: tags (4 each) under which receives wait
	FlagLast   = 5 // Seq 1: the sender leaves, and asks whether all has come, Completed bytes; 0: these have
	FlagRead   = 6 // Completed: Seq of a reference to GPU memory, which its sender may free
)

// flow is what a rank keeps of another one, in both directions.
type flow struct {
	out outflow
	in  inflow

	lent lent
}

type outflow struct {
	inc              uint32  // of the receiver
	queue            []*Call // sends that wait, oldest first
	busy             bool    // a message goes, or was given up in the middle and the receiver has to hear of that first
	torn             bool    // the latter
	sent             uint64
	credit           uint64   // of that, what the receiver has said that it does not hold any more
	asked            uint64   // sent+taken when it was asked last: once for each
	wants            []uint32 // tags under which it waits, since then
	confirmRequested bool     // it was asked whether all has come
	confirmed        uint64   // what it has said to have got whole

	unconfirmed []*Call // sent, and waiting for come to reach them
}

type inflow struct {
	inc        uint32   // of the sender
	sent       uint64   // as it said last
	held       uint64   // of that; sent-held is the credit
	heldOld    uint64   // held of the incarnations before
	creditSent uint64   // the credit that it has heard of
	asked      bool     // it waits for more
	wants      bool     // and has to hear for what we wait
	confirmDue uint64   // it leaves, and waits for our word that so much has come; 0: it does not
	creditDue  bool     // a link had no room to tell it
	partial    *message // what has begun to come, and is not whole
	read       []uint64 // references that it has to hear are done with
}

func cost(m *message) uint64 { return uint64(m.length) + MessageCost }

func (c *Call) cost() uint64 { return uint64(len(c.data)) + MessageCost }

// release gives the room of a message back.
func (in *inflow) release(m *message) {
	switch {
	case m.released:
	case m.inc == in.inc:
		in.held -= cost(m)
	default:
		in.heldOld -= cost(m)
	}
	m.released = true
}

// line puts a send in line. The caller holds p.mu, here and in next and hopeless.
func (p *Mailbox) enqueueSend(c *Call) {
	out := &p.flows[c.rank].out
	out.queue = append(out.queue, c)
	p.startNextSend(c.rank)
}

// hopeless is why a send can never go.
func (p *Mailbox) sendError(c *Call) error {
	if _, over := p.group.Epoch(); over != nil {
		return over
	}
	if err := p.group.Closed(); err != nil {
		return errs.During(c.String(), err)
	}
	if !p.isMember(c.dst) {
		return p.lostRank(c.rank, "the receiver was lost during the send")
	}
	return nil
}

// next lets the next message to a rank go if there is room for it, or a receive waits for it. If not it asks the rank, once.
func (p *Mailbox) startNextSend(rank int) {
	out := &p.flows[rank].out
	if out.torn {
		var f device.Frame
		f.Flags, f.Seq = FlagCancel, out.sent
		out.torn = !p.sendControl(rank, out.inc, &f)
	}
	for !out.busy && !out.torn && len(out.queue) > 0 {
		i := 0
		if c := out.queue[0]; out.inc != c.dst.Inc {
			*out = outflow{inc: c.dst.Inc, queue: out.queue, unconfirmed: out.unconfirmed}
		} else if under := out.sent - out.credit; under > 0 && under+c.cost() > Window {
			i = slices.IndexFunc(out.queue, func(c *Call) bool { return slices.Contains(out.wants, c.tag) })
		}
		if i < 0 {
			if out.asked != out.sent+out.credit {
				var f device.Frame
				f.Flags, f.Completed = FlagAsk, out.credit
				if p.sendControl(rank, out.inc, &f) {
					out.asked = out.sent + out.credit
				}
			}
			return
		}
		c := out.queue[i]
		out.queue = slices.Delete(out.queue, i, i+1)
		if err := p.sendError(c); err != nil {
			p.end(c, Anybody, err)
			continue
		}
		out.sent += c.cost()
		out.busy, out.wants, out.confirmRequested = true, nil, false
		c.beginTransmit(out.sent)
	}
}

// begins gives a send its turn: whoever waits for that sends it, or a goroutine as long as that takes.
func (c *Call) beginTransmit(sent uint64) {
	epoch, _ := c.p.group.Epoch()
	if c.p.keepsMessages() {
		epoch = c.reportedEpoch
	}
	f := &c.frame
	if f.Completed = 0; c.opts.Confirm {
		f.Completed = 1
	}
	f.Kind, f.Group, f.Tag, f.Version, f.Seq, f.Total = wire.KindP2P, c.p.cfg.ID, c.tag, epoch, sent, uint64(len(c.data))
	f.Loan = &c.loan
	if c.transmitting = true; c.timer != nil {
		c.timer.Stop() // who sends it looks at the clock
	}
	if c.waited {
		notify(c.wake)
	} else {
		go c.push()
	}
}

// push sends on what its caller does not wait for.
func (c *Call) push() {
	defer bug.Caught()
	defer c.p.cfg.Guard()
	c.p.finishSend(c, c.transmit(context.Background(), true))
}

// errLater: the link has no room now.
var errWouldBlock = errors.New("later")

// transmit sends a message that has its turn to the end, or gives it up; if it is not mayWait it returns errLater where it
// would wait.
func (c *Call) transmit(ctx context.Context, mayWait bool) error {
	if c.device != nil {
		return c.transmitReference(ctx, mayWait)
	}
	for {
		if mayWait && c.off > 0 && c.p.cfg.Links != nil && c.dst.Arena == nil && !c.loan.Pending() {
			if c.pace(); c.off == len(c.data) {
				return nil
			}
			if err := c.interrupted(ctx); err != nil {
				return err
			}
		}
		if err := c.sendFrame(ctx, c.nextPart(), mayWait); err != nil {
			return err
		}
		if c.off += len(c.frame.Payload); c.off == len(c.data) {
			return nil
		}
	}
}

// next is the part that goes next.
func (c *Call) nextPart() *device.Frame {
	k := min(len(c.data)-c.off, wire.MaxPayload)
	f := &c.frame
	f.Offset, f.Length, f.Payload = uint64(c.off), uint32(k), c.data[c.off:c.off+k]
	c.loan.Lasting = len(c.data)-c.off > device.MaxUnderWay+wire.MaxPayload
	return f
}

// sent ends the turn of a message that has gone, or was given up.
func (p *Mailbox) finishSend(c *Call, err error) {
	c.loan.End()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.endWait(c, c.waitSeq)
	c.waitSeq = 0
	out := &p.flows[c.rank].out
	if err != nil && c.off == 0 {
		out.sent -= c.cost()
		out.asked = 0 // the answer was for this one
	}
	out.torn = err != nil && c.off > 0
	out.busy, c.transmitting = false, false
	if err != nil || !p.awaitsConfirmation(c) {
		p.end(c, Anybody, err)
	}
	p.startNextSend(c.rank)
}

// put sends a frame, and waits for room in the link, or for the view that says that the link is lost.
func (c *Call) sendFrame(ctx context.Context, f *device.Frame, mayWait bool) error {
	p := c.p
	for {
		err := c.dst.Send(f)
		if err == nil {
			return nil
		}
		// Closed is the link to one that was dropped, a moment before the group hears of it.
		if !errors.Is(err, device.ErrFull) && !errors.Is(err, device.ErrLost) && !errors.Is(err, device.ErrClosed) {
			return errs.During(c.String(), err)
		}
		if _, over := p.group.Epoch(); over != nil {
			return over
		}
		if !p.isMember(c.dst) {
			return p.lostRank(c.rank, "the receiver was lost during the send")
		}
		if over := p.group.Closed(); over != nil {
			return errs.During(c.String(), over)
		}
		if !mayWait {
			return errWouldBlock
		}
		left := c.timeLeft()
		if left <= 0 {
			return errs.During(c.String(), fmt.Errorf("not sent (%w) in %v: %w", err, c.limit, context.DeadlineExceeded))
		}
		p.mu.Lock()
		if c.waitSeq == 0 && c.owner == nil {
			c.waitSeq = p.beginWait(c)
		}
		stop := c.stop
		p.mu.Unlock()
		if stop != nil {
			return errs.During(c.String(), stop)
		}
		p.proc.Await(ctx, min(time.Millisecond, left))
		if err := ctx.Err(); err != nil {
			return errs.During(c.String(), err)
		}
	}
}

// Frame takes a frame of KindP2P; it runs on the loop.
func (p *Mailbox) Frame(rank int, f *device.Frame) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.onFrame(rank, f)
	p.sendUpdates(rank)
}

func (p *Mailbox) onFrame(rank int, f *device.Frame) {
	out, in := &p.flows[rank].out, &p.flows[rank].in
	switch f.Flags {
	case FlagCredit:
		if f.Inc == out.inc && f.Completed > out.credit && f.Completed <= out.sent {
			out.credit = f.Completed
			p.startNextSend(rank)
		}
		return
	case FlagRead:
		if l := &p.flows[rank].lent; f.Inc == l.inc {
			l.end(f.Completed)
		}
		return
	case FlagWants:
		if f.Inc != out.inc {
			return
		}
		if out.wants = nil; f.Seq == out.sent {
			for b := f.Payload; len(b) >= 4; b = b[4:] {
				out.wants = append(out.wants, binary.LittleEndian.Uint32(b))
			}
		} else {
			out.asked = 0 // they waited for what was on its way
		}
		p.startNextSend(rank)
		return
	}
	if f.Flags == FlagLast && f.Seq == 0 {
		if f.Inc == out.inc {
			out.confirmed = f.Completed
			p.reviewUnconfirmed(out)
		}
		return
	}
	switch {
	case f.Inc < in.inc:
		return // of one that was replaced
	case f.Inc > in.inc:
		p.dropPartial(in)
		*in = inflow{inc: f.Inc}
		p.trimOldIncarnations(rank)
	}
	if f.Flags == FlagLast {
		in.confirmDue = f.Completed
		return
	}
	if f.Flags == FlagAsk {
		in.asked, in.wants, in.creditSent = true, true, f.Completed
		return
	}
	if f.Offset == 0 {
		p.dropPartial(in) // given up in the middle
		in.sent = f.Seq
	}
	if f.Flags == 0 {
		if f.Completed != 0 && f.Offset+uint64(f.Length) == f.Total {
			in.confirmDue = f.Seq
			p.confirm(rank) // before the receive ends, after which the process may exit
		}
		p.onPart(in, key{rank, f.Tag}, f)
	}
}

// Sending says that a message has not gone yet, or not arrived at one that is a member still. It is for who leaves: what is on
// its way when the others drop a process is lost. Each send ends at its deadline.
func (p *Mailbox) Sending() (more bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for r := range p.flows {
		out := &p.flows[r].out
		if out.busy || len(out.queue) > 0 || p.unread(r) {
			for _, c := range out.queue {
				c.startTimeout()
			}
			more = true
			continue
		}
		if m, ok := p.group.Member(r); !ok || m.Inc != out.inc || out.confirmed == out.sent {
			continue
		}
		if more = true; !out.confirmRequested {
			var f device.Frame
			f.Flags, f.Seq, f.Completed = FlagLast, 1, out.sent
			out.confirmRequested = p.sendControl(r, out.inc, &f)
		}
	}
	return more
}

// say sends a rank a frame about the window, if it is still that process; it returns false if the link has no room: then next
// and tell come again (Retry). As the caller holds p.mu, and gives turns under it, no cancel comes between the parts of
// the next message.
func (p *Mailbox) sendControl(rank int, inc uint32, f *device.Frame) bool {
	m, ok := p.group.Member(rank)
	if !ok || m.Inc != inc {
		return true
	}
	f.Kind, f.Group = wire.KindP2P, p.cfg.ID
	if err := m.Send(f); !errors.Is(err, device.ErrFull) {
		return true
	}
	p.cfg.Congested()
	return false
}

// tell tells a rank what of its messages is held no more, if it is time, and if it waits for room under which tags we wait.
// The caller holds p.mu.
func (p *Mailbox) sendUpdates(rank int) {
	in := &p.flows[rank].in
	taken := in.sent - in.held
	if more := taken - in.creditSent; more > 0 && (in.creditDue || in.asked || more >= Window/4) {
		var f device.Frame
		f.Flags, f.Completed = FlagCredit, taken
		if in.creditDue = !p.sendControl(rank, in.inc, &f); !in.creditDue {
			in.creditSent, in.asked = taken, false
		}
	}
	p.confirm(rank)
	p.sendReadAcks(rank)
	if !in.asked || !in.wants {
		return
	}
	var f device.Frame
	f.Flags, f.Seq = FlagWants, in.sent
	for _, tag := range p.postedTags(rank) {
		f.Payload = binary.LittleEndian.AppendUint32(f.Payload, tag)
	}
	f.Payload = f.Payload[:min(len(f.Payload), wire.MaxPayload&^3)]
	f.Length, f.Total = uint32(len(f.Payload)), uint64(len(f.Payload))
	in.wants = len(f.Payload) > 0 && !p.sendControl(rank, in.inc, &f)
}

// Retry tells again what links had no room for.
func (p *Mailbox) Retry() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for r := range p.flows {
		p.sendUpdates(r)
		p.startNextSend(r)
	}
}
