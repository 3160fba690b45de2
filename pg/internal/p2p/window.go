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

// Window is the limit on a sender's unexpected bytes; pg.Window documents it.
const Window = 16 << 20

// MessageCost is the overhead that each message adds to its length in the window.
const MessageCost = 256

const maxMessage = 1 << 40 // larger than any memory, so a frame that claims more is invalid

// Flow control limits the unexpected messages that a receiver holds for one sender to Window bytes.
//
// The sender counts the bytes that it has sent, and puts that count in Header.Seq of each message. The receiver counts the bytes that it
// still holds. The difference is the credit, the bytes that the receiver has consumed or dropped. The receiver reports the credit after
// each quarter of the window, and at once if the sender has asked, which the sender does when it has to wait.
//
// A waiting sender is also told the tags of the posted receives. A message with one of these tags needs no room, and may overtake queued
// messages that do. A receive therefore never waits for a message that is queued behind others.
//
// All counts are cumulative, and start again with each incarnation. They stay right after a lost or repeated frame, a view change or a
// cancelled send. If credit were sent in increments, a lost increment would shrink the window for good.

// These are the flags of a KindP2P frame. A frame without a flag is a part of a message. Its Seq is the sender's count of bytes, including
// that message.
const (
	FlagCredit = 1 // reports the credit, in Header.Completed
	FlagAsk    = 2 // asks for more credit; Header.Completed is the credit that the sender knows of
	FlagCancel = 3 // the rest of the last message will not come; Seq is the sender's count of bytes
	FlagWants  = 4 // the payload lists the tags of the posted receives, 4 bytes each; Seq is the sender's count as the receiver knows it
	FlagLast   = 5 // with Seq 1, a leaving sender asks whether Header.Completed bytes have arrived; with Seq 0, the receiver confirms that
	FlagRead   = 6 // the sender may free the GPU memory of the message whose Seq is in Header.Completed
)

// flow is the state of the traffic with one other rank, in both directions. Mailbox.mu guards it.
type flow struct {
	out outflow
	in  inflow

	lent lent
}

// outflow is the sending side of a flow. Its counts refer to one incarnation of the receiver.
type outflow struct {
	inc              uint32  // the receiver's incarnation
	queue            []*Call // sends that wait, oldest first
	busy             bool    // a send is transmitting
	torn             bool    // a send was cancelled midway, so FlagCancel must be sent before the next message
	sent             uint64
	credit           uint64   // the part of sent that the receiver no longer holds
	asked            uint64   // sent+credit at the last FlagAsk; the sender asks again only when that sum has changed
	wants            []uint32 // the tags of the receiver's posted receives, from its last FlagWants
	confirmRequested bool     // a FlagLast request has been sent
	confirmed        uint64   // the bytes whose arrival the receiver has confirmed

	unconfirmed []*Call // the sends that wait until confirmed covers their bytes
}

// inflow is the receiving side of a flow. Its counts refer to one incarnation of the sender, except for heldOld.
type inflow struct {
	rejected bool // the sender is about to be evicted for a message, and its later ones are dropped

	inc        uint32   // the sender's incarnation
	sent       uint64   // the sender's count of bytes, from its latest message
	held       uint64   // the part of sent that is still buffered; sent-held is the credit
	heldOld    uint64   // buffered bytes from earlier incarnations
	creditSent uint64   // the credit that the sender knows
	asked      bool     // the sender is waiting for more credit
	wants      bool     // the sender must be told the posted tags
	confirmDue uint64   // the count of bytes whose arrival the sender wants confirmed; 0: none
	creditDue  bool     // the link had no room for the last FlagCredit
	partial    *message // the message that is arriving, or nil
	read       []uint64 // GPU messages for which FlagRead has yet to be sent
}

func cost(m *message) uint64 { return uint64(m.length) + MessageCost }

func (c *Call) cost() uint64 { return uint64(len(c.data)) + MessageCost }

// release stops counting a message against the window.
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

// enqueueSend queues a send, and starts it if it can. The caller holds p.mu, as for sendError and startNextSend.
func (p *Mailbox) enqueueSend(c *Call) {
	out := &p.flows[c.rank].out
	out.queue = append(out.queue, c)
	p.startNextSend(c.rank)
}

// sendError returns an error if a send can no longer succeed, because the group has failed or the receiver was lost.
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

// startNextSend starts the next queued send to a rank, if the window has room for it or a receive is posted for it. Otherwise it asks
// the rank for credit, once.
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

// beginTransmit lets a send start to transmit. If its caller is waiting, it wakes that caller to do so. Otherwise it starts a goroutine.
func (c *Call) beginTransmit(sent uint64) {
	epoch, _ := c.p.group.Epoch()
	if c.p.keepsMessages() {
		epoch = c.reportedEpoch
	}
	f := &c.frame
	f.Completed = 0
	if c.opts.Confirm {
		f.Completed = 1
	}
	f.Kind, f.Group, f.Tag, f.Version, f.Seq, f.Total = wire.KindP2P, c.p.cfg.ID, c.tag, epoch, sent, uint64(len(c.data))
	if c.p.onProbation() {
		f.SetDigest = fromJoiner
	}
	f.Loan = &c.loan
	c.transmitting = true
	if c.timer != nil {
		c.timer.Stop() // the transmitting goroutine checks the deadline itself
	}
	if c.waited {
		notify(c.wake)
	} else {
		go c.push()
	}
}

// push transmits a send whose caller is not waiting. It runs on its own goroutine.
func (c *Call) push() {
	defer bug.Caught()
	defer c.p.cfg.Guard()
	c.p.finishSend(c, c.transmit(context.Background(), true))
}

// errWouldBlock means that the link has no room at the moment.
var errWouldBlock = errors.New("later")

// transmit sends the remaining parts of a message. Without mayWait, it returns errWouldBlock instead of waiting for the link.
func (c *Call) transmit(ctx context.Context, mayWait bool) error {
	if c.device != nil {
		return c.transmitReference(ctx, mayWait)
	}
	for {
		if mayWait && c.off > 0 && c.p.cfg.Links != nil && c.dst.Arena == nil && !c.loan.Pending() {
			c.pace()
			if c.off == len(c.data) {
				return nil
			}
			if err := c.interrupted(ctx); err != nil {
				return err
			}
		}
		if err := c.sendFrame(ctx, c.nextPart(), mayWait); err != nil {
			return err
		}
		c.off += len(c.frame.Payload)
		if c.off == len(c.data) {
			return nil
		}
	}
}

// nextPart prepares the frame for the next part of the message.
func (c *Call) nextPart() *device.Frame {
	k := min(len(c.data)-c.off, wire.MaxPayload)
	f := &c.frame
	f.Offset, f.Length, f.Payload = uint64(c.off), uint32(k), c.data[c.off:c.off+k]
	return f
}

// finishSend is called when a send has stopped transmitting, with or without an error. It starts the next one.
func (p *Mailbox) finishSend(c *Call, err error) {
	c.loan.End()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.endWait(c, c.waitSeq)
	c.waitSeq = 0
	out := &p.flows[c.rank].out
	if err != nil && c.off == 0 {
		out.sent -= c.cost()
		out.asked = 0 // the receiver's last answer applied to this send, so the next one must ask again
	}
	out.torn = err != nil && c.off > 0
	out.busy, c.transmitting = false, false
	if err != nil || !p.awaitsConfirmation(c) {
		p.end(c, Anybody, err)
	}
	p.startNextSend(c.rank)
}

// sendFrame sends one frame. If the link is full, it waits for room. If the link is broken, it waits for the view that evicts the receiver.
func (c *Call) sendFrame(ctx context.Context, f *device.Frame, mayWait bool) error {
	p := c.p
	for {
		err := c.dst.Send(f)
		if err == nil {
			return nil
		}
		// ErrClosed is no reason to fail yet: the link to an evicted member returns it shortly before the group learns of the eviction.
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
			c.waitSeq = p.beginWait(ctx, c)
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

// Frame handles a KindP2P frame from a rank. It runs on the event loop.
func (p *Mailbox) Frame(rank int, f *device.Frame) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.frames++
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
		out.wants = nil
		if f.Seq == out.sent {
			for b := f.Payload; len(b) >= 4; b = b[4:] {
				out.wants = append(out.wants, binary.LittleEndian.Uint32(b))
			}
		} else {
			out.asked = 0 // the receiver listed these tags before our last message arrived, so they may be outdated; ask again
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
		return // the frame is from an incarnation that has been replaced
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
		p.dropPartial(in) // if the previous message is still incomplete, its sender has cancelled it
		in.sent = f.Seq
	}
	if f.Flags == 0 {
		if f.Completed != 0 && f.Offset+uint64(f.Length) == f.Total {
			in.confirmDue = f.Seq
			p.confirm(rank) // confirm before the receive ends, because the process may exit right afterwards
		}
		p.onPart(in, key{rank, f.Tag}, f)
	}
}

// Sending reports whether a message to a current member is still unsent or unconfirmed. A leaving process waits for that to end, because
// data in flight is lost when the others remove it from the view. Each send ends at its deadline.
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
		more = true
		if !out.confirmRequested {
			var f device.Frame
			f.Flags, f.Seq, f.Completed = FlagLast, 1, out.sent
			out.confirmRequested = p.sendControl(r, out.inc, &f)
		}
	}
	return more
}

// sendControl sends a control frame to a rank, unless that incarnation is gone. It returns false if the link has no room, and Retry is then
// called later. The caller holds p.mu. Sends also start under that lock, so a FlagCancel is never sent in the middle of the next message.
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

// sendUpdates sends a rank the control frames that are due: credit, confirmations, FlagRead, and the posted tags if the rank is waiting
// for room. The caller holds p.mu.
func (p *Mailbox) sendUpdates(rank int) {
	in := &p.flows[rank].in
	taken := in.sent - in.held
	if more := taken - in.creditSent; more > 0 && (in.creditDue || in.asked || more >= Window/4) {
		var f device.Frame
		f.Flags, f.Completed = FlagCredit, taken
		in.creditDue = !p.sendControl(rank, in.inc, &f)
		if !in.creditDue {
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

// Retry sends the control frames for which the links had no room.
func (p *Mailbox) Retry() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for r := range p.flows {
		p.sendUpdates(r)
		p.startNextSend(r)
	}
}
