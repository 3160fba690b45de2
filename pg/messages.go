package pg

import (
	"context"
	"time"

	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// Window is the most bytes of unreceived messages that a rank buffers from one process in one group (see Group.Send). It buffers as many
// again from all of that process's dead predecessors together (see Group.Recv). A message of any size may be sent when nothing is
// buffered. Each message counts as its length plus 256 bytes.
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

// Send sends the bytes of buf to rank to, which receives them with Recv and the same tag. It returns when buf may be reused, which does
// not mean that the message has arrived. Messages to one rank with one tag arrive in the order in which they were sent.
//
// A message is sent at once if a receive is waiting for it, or if this rank's unreceived messages to that rank in the group, with any
// tags, stay within Window. Otherwise Send waits for one of these conditions. A rank that sends more than Window before it receives
// therefore needs a peer that is receiving. A message that is never received keeps its share of Window, in a Raise group until the next
// loss. Send waits at most Options.Timeout in total: for earlier messages to that rank, for the receiver, and for room in the link.
//
// The buffer of either side may be GPU memory. A message from GPU memory stays on the sender's GPU until it is received. If the
// sender is lost before that, the receive reports the loss. World.Leave waits up to Options.Timeout for such messages.
//
// After ctx's error, or context.DeadlineExceeded after Options.Timeout, the message was not sent and the group is unaffected. A
// *RankLost means that rank to is not active. In a Raise group it may also mean that another rank was lost, other than by Leave, and
// that no operation has reported that yet (but see Options.KeepMessages). ErrFailed, ErrClosed and ErrEvicted mean that the group or the
// world has ended.
func (g *Group) Send(ctx context.Context, buf Buffer, to int, tag uint32) (err error) {
	_, err = g.runMessage(ctx, ops.Send, buf, to, tag)
	return err
}

// Recv receives the next message from rank from with the given tag. buf must have the message's length in bytes. Otherwise the message
// stays queued, and the error gives its length. If several receives match a message, the oldest gets it.
//
// Messages that a rank sent before it was lost can still be received, ahead of those from its replacement. In a Raise group that holds
// until the loss is reported. At most Window bytes are kept from a rank's earlier processes. When a new one sends its first message, the
// oldest are dropped, always all messages of a process together.
//
// If a message from a joiner on probation has the wrong length, that joiner is evicted, and the message is dropped.
//
// Recv waits at most Options.Timeout. Its errors are those of Send, and a *RankLost means that nothing more will come from that rank.
func (g *Group) Recv(ctx context.Context, buf Buffer, from int, tag uint32) error {
	_, err := g.runMessage(ctx, ops.Recv, buf, from, tag)
	return err
}

// RecvAny is like Recv, but takes the first message with the tag from any rank, and returns that rank. In a Continue group it keeps
// waiting after a loss, as long as another rank is active.
func (g *Group) RecvAny(ctx context.Context, buf Buffer, tag uint32) (from int, err error) {
	return g.runMessage(ctx, ops.Recv, buf, p2p.Anybody, tag)
}

// StartSend is like Send, but does not wait. buf belongs to the Work until it has ended. Messages to one rank with one tag arrive in the
// order of the calls, including calls of Send. Any number may be outstanding. A program that starts its sends and receives and then
// waits for them cannot deadlock, whatever their sizes and order, if each has its counterpart.
//
// The Work ends as Send would return, after at most limit (default: Options.Timeout). StartSend itself fails only if the arguments are
// invalid, or the group or the world has ended in this process.
func (g *Group) StartSend(buf Buffer, to int, tag uint32, limit ...time.Duration) (*Work, error) {
	return g.StartSendWith(buf, to, tag, timeoutOption(limit))
}

// StartSendWith is StartSend with options.
func (g *Group) StartSendWith(buf Buffer, to int, tag uint32, opts MessageOptions) (*Work, error) {
	return g.startMessage(ops.Send, buf, to, tag, opts)
}

// StartRecv is like Recv, or like RecvAny if from is -1, but does not wait. buf belongs to the Work until it has ended, and Work.From
// then returns the sender. A receive that is posted before its message arrives takes it without buffering, so Window does not delay the
// sender. Receives that match the same messages get them in the order of the calls.
//
// It ends and fails as StartSend does.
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
func (g *Group) DiscardMessages() { g.messages.box.Discard() }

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

func (g *Group) runMessage(ctx context.Context, op ops.Op, buf Buffer, rank int, tag uint32) (from int, err error) {
	if err := g.w.beginMessage(ctx, tag); err != nil {
		return p2p.Anybody, err
	}
	var opts MessageOptions
	if gpu.Loaded() {
		opts.Stream, _ = gpu.StreamOf(ctx)
	}
	c, err := g.messages.newCall(op, buf, rank, tag, &opts)
	if err != nil {
		return p2p.Anybody, err
	}
	from, err = c.Run(ctx)
	if err != nil {
		g.reports.messageFailed(err)
		g.proc.returningError()
	}
	return from, err
}

func (g *Group) startMessage(op ops.Op, buf Buffer, rank int, tag uint32, opts MessageOptions) (*Work, error) {
	if err := g.w.beginMessage(context.Background(), tag); err != nil {
		return nil, err
	}
	c, err := g.messages.newCall(op, buf, rank, tag, &opts)
	if err != nil {
		return nil, err
	}
	w := &Work{d: &g.driver, msg: c, from: p2p.Anybody}
	c.Start(p2p.Options(opts), (*messageWork)(w))
	return w, nil
}

// messageWork is the Work of a message, as its p2p.Owner.
type messageWork Work

func (m *messageWork) Finish(from int, err error) {
	m.from, m.err = from, err
	if err != nil {
		m.d.reports.messageFailed(err)
	}
	(*Work)(m).markDone()
}

func (w *Work) waitMessage(ctx context.Context) error {
	if w.done.Load() && w.err == nil {
		return nil
	}
	err := w.msg.Wait(ctx)
	if err != nil && w.done.Load() {
		w.d.proc.returningError()
	}
	return err
}
