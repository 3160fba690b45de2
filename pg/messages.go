package pg

import (
	"context"
	"time"

	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// Window is how many bytes of messages a rank holds at most, of one process and group, before it receives them (see
// Group.Send), and as many of all the dead ones before that process (see Group.Recv). A message of any size may go when
// none is held. Each counts for 256 bytes more than it has.
const Window = p2p.Window

// MessageOptions changes how one send or receive ends. With the zero value it ends as those of StartSend and StartRecv do.
type MessageOptions struct {
	// Timeout limits the call (default: Options.Timeout).
	Timeout time.Duration
	// TimeoutFromWait makes Timeout count from the first Work.StartTimeout, or Work.Wait whose context has no deadline.
	TimeoutFromWait bool
	// Confirm makes a send end only when the peer's process holds the data, whether or not a receive is posted. The message then
	// arrives even if the sender exits at once, unless it is from GPU memory (see Send). After a timeout the message may still arrive.
	Confirm bool
	// Shorter lets a receive take a message that is shorter than its buffer. Work.Bytes returns the length.
	Shorter bool
	// FailOnLoss makes the call fail while the group has not resumed from a loss, even with Options.KeepMessages.
	FailOnLoss bool

	// Stream and Host are those of collectives.Call.
	Stream uintptr
	Host   bool
}

func timeoutOption(limit []time.Duration) (o MessageOptions) {
	if len(limit) > 0 {
		o.Timeout = limit[0]
	}
	return o
}

// Send gives buf (any dtype; its bytes travel) to rank to, which takes it with Recv under the same tag. It returns when buf
// may be reused, which says nothing about its arrival. Messages to one rank under one tag arrive in the order sent.
//
// A message goes at once if a receive waits for it, or if of what rank to has not received yet at most Window bytes are
// then under way from this rank in the group, whatever the tags. Else Send waits until one of both is so. So a rank that
// sends more than Window before it receives needs a peer that receives; what that never receives keeps its room, in a Raise
// group until the next loss. Send waits at most Options.Timeout in all, for its turn (one message to a rank at a time), for
// the receiver, and for room in the link.
//
// The buffer of either side may be GPU memory. A message from GPU memory stays on the sender's GPU until it is received. If the
// sender is lost before that, the receive reports the loss. World.Leave waits up to Options.Timeout for such messages.
//
// Errors: ctx's, or context.DeadlineExceeded after Options.Timeout: the message was not sent, and nothing happens to the
// group. *RankLost: rank to is not active, or (Raise) one that did not just leave was lost, and no operation has returned
// that yet (but see Options.KeepMessages). ErrFailed, ErrClosed, ErrEvicted: the group or the world is over.
func (g *Group) Send(ctx context.Context, buf Buffer, to int, tag uint32) (err error) {
	_, err = g.runMessage(ctx, ops.Send, buf, to, tag)
	return err
}

// Recv takes the next message of rank from under tag into buf, which must have its length in bytes: else the message
// stays, and the error says how long it is. Of several receives for a message the one that was called first gets it. What a
// rank sent before it was lost can still be received, in a Raise group until the loss is returned, and before what its
// replacement sends. Of the processes that a rank has had at most Window bytes are kept: when another one sends its first
// message, those of the oldest are dropped, all that one process has sent or nothing.
//
// It waits at most Options.Timeout. Errors are those of Send; *RankLost: nothing more comes from that rank.
func (g *Group) Recv(ctx context.Context, buf Buffer, from int, tag uint32) error {
	_, err := g.runMessage(ctx, ops.Recv, buf, from, tag)
	return err
}

// RecvAny is Recv from whomever a message under tag comes first, and says from whom. It goes on if one of them is lost (in a
// Continue group), as long as another one is active.
func (g *Group) RecvAny(ctx context.Context, buf Buffer, tag uint32) (from int, err error) {
	return g.runMessage(ctx, ops.Recv, buf, p2p.Anybody, tag)
}

// StartSend is Send that waits for nothing: buf belongs to the Work until that has ended. Several to one rank under one tag
// arrive in the order of the calls, also among those of Send. Any number of them may be under way: a program that starts its
// sends, then its receives, and then waits for all, comes to an end, whatever their sizes and order, if each has its
// counterpart.
//
// The Work ends as Send would return: after limit (one, or none: Options.Timeout) at the latest. StartSend itself fails only if the
// call makes no sense, or the group or the world is over here.
func (g *Group) StartSend(buf Buffer, to int, tag uint32, limit ...time.Duration) (*Work, error) {
	return g.StartSendWith(buf, to, tag, timeoutOption(limit))
}

// StartSendWith is StartSend with options.
func (g *Group) StartSendWith(buf Buffer, to int, tag uint32, opts MessageOptions) (*Work, error) {
	return g.startMessage(ops.Send, buf, to, tag, opts)
}

// StartRecv is Recv, or (from -1) RecvAny, that waits for nothing: buf belongs to the Work until that has ended, and Work.From
// says then who has sent it. Receives that are posted before their messages come take them as they come: nothing is kept
// for them, and Window does not hold their senders up. Receives for the same messages get them in the order of the calls.
//
// Its end and its errors are as StartSend has them.
func (g *Group) StartRecv(buf Buffer, from int, tag uint32, limit ...time.Duration) (*Work, error) {
	return g.StartRecvWith(buf, from, tag, timeoutOption(limit))
}

// StartRecvWith is StartRecv with options.
func (g *Group) StartRecvWith(buf Buffer, from int, tag uint32, opts MessageOptions) (*Work, error) {
	return g.startMessage(ops.Recv, buf, from, tag, opts)
}

// DiscardMessages drops the messages that peers have sent, or still send, without knowing of the last loss that this rank was
// told of, and ends the posted receives with a *RankLost. A program calls it on all survivors after a loss, to repeat an exchange
// from its beginning. It does nothing unless the group has Mode Raise and Options.KeepMessages, and has lost a rank.
func (g *Group) DiscardMessages() { g.p2p.Discard() }

// Bytes returns the length of the message that a receive has taken, and 0 for any other Work.
func (w *Work) Bytes() int {
	if w.msg == nil || !w.done.Load() || w.err != nil {
		return 0
	}
	return w.msg.Bytes()
}

// StartTimeout starts the timeout of a message with MessageOptions.TimeoutFromWait. It does nothing for any other Work.
func (w *Work) StartTimeout() {
	if w.msg != nil {
		w.msg.StartTimeout()
	}
}

func (g *Group) newMessage(op ops.Op, buf Buffer, rank int, tag uint32, opts *MessageOptions) (*p2p.Call, error) {
	if err := g.w.beginCall(); err != nil {
		return nil, err
	}
	c, err := g.p2p.NewCall(op, buf.Data, rank, tag)
	if err == nil && gpu.Loaded() && !opts.Host {
		err = c.FindGPU(opts.Stream)
	}
	return c, err
}

func (g *Group) runMessage(ctx context.Context, op ops.Op, buf Buffer, rank int, tag uint32) (from int, err error) {
	var opts MessageOptions
	if gpu.Loaded() {
		opts.Stream, _ = gpu.StreamOf(ctx)
	}
	c, err := g.newMessage(op, buf, rank, tag, &opts)
	if err != nil {
		return p2p.Anybody, err
	}
	from, err = c.Run(ctx)
	if err != nil {
		g.messageFailed(err)
		g.w.recorder.Wait()
	}
	return from, err
}

func (g *Group) startMessage(op ops.Op, buf Buffer, rank int, tag uint32, opts MessageOptions) (*Work, error) {
	c, err := g.newMessage(op, buf, rank, tag, &opts)
	if err != nil {
		return nil, err
	}
	w := &Work{g: g, msg: c, from: p2p.Anybody}
	c.Start(p2p.Options(opts), (*messageWork)(w))
	return w, nil
}

// messageWork is the Work of a message, as its p2p.Owner.
type messageWork Work

func (m *messageWork) Finish(from int, err error) {
	m.from, m.err = from, err
	if err != nil {
		m.g.messageFailed(err)
	}
	(*Work)(m).markDone()
}

func (w *Work) waitMessage(ctx context.Context) error {
	if w.done.Load() && w.err == nil {
		return nil
	}
	err := w.msg.Wait(ctx)
	if err != nil && w.done.Load() {
		w.g.w.recorder.Wait()
	}
	return err
}
