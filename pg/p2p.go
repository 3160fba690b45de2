package pg

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/ops"
	"github.com/serry-project/serry/internal/waitfor"
)

// p2p is the sends and receives of a group. They are local: outside of the group's order, its deadlines' blame and its
// cuts. In a Raise group a message belongs to the version in which it was sent; one of a later version than the receiver's
// waits until the receiver has resumed too.
//
// Messages have no numbers. What orders them is the link, which keeps the order of all frames from one process to another,
// and sending, which lets one message at a time go to a rank. A message that begins to come goes to the receive that was
// posted first for it (inbox.go), straight into that one's buffer, or is kept until one is posted. A send that has to wait
// for room (window.go) stands in line; no goroutine waits for it, unless its caller does.
//
// Header.Seq, Completed and Flags are the window's: in a part of a message Flags is 0 and Seq says how many bytes were sent
// with it, which numbers nothing.
type p2p struct {
	g  *Group
	at atomic.Pointer[p2pPlace]

	mu     sync.Mutex            // before World.mu
	flows  []flow                // by rank
	in     map[p2pKey][]*message // for which no receive was posted
	posted map[p2pKey][]*p2pCall // receives for which nothing has come
	min    uint64                // what was sent in earlier versions is dropped (Raise)
	start  uint64                // known at first
	known  uint64                // KeepMessages: the epoch of the last loss that the program was told of
	count  uint64                // of messages and receives: their order
	spare  []*p2pCall
	waits  []p2pWait
	calls  uint64
}

// anybody is the rank of a receive that takes what comes first, from whomever.
const anybody = -1

// p2pPlace is the version that sends and receives are in: the last, or the one before a loss that was not returned to
// anybody.
type p2pPlace struct {
	epoch uint64
	ver   *collectives.Version // nil if err is not: it would hold the memory of the dead
	err   error                // what comes next

	losses []*RankLost // KeepMessages: passed, and not resumed from
}

// pass is the next version; it returns false if the place is before it for good, or until Resume.
func (p *p2pPlace) pass(g *Group, t note) bool {
	switch {
	case t.fail != "":
		p.ver, p.err = nil, &GroupFailed{g.id, t.epoch, t.fail}
	case t.loss != nil && !t.polite && g.opts.KeepMessages:
		p.epoch, p.losses = t.epoch, append(slices.Clip(p.losses), t.loss)
	case t.loss != nil && !t.polite:
		p.ver, p.err = nil, t.loss
	default:
		p.epoch = t.epoch
	}
	return p.err == nil
}

// p2pWait is a call that waits for another rank, as an edge of the wait-for graph. Who waits for anybody has none: it is not
// late, and on no ring.
type p2pWait struct {
	seq    uint64 // see waitfor.Message
	rank   int
	since  time.Duration
	number uint64 // in the waitLog
}

type p2pKey struct {
	rank int
	tag  uint32
}

func (p *p2p) init(g *Group) {
	v := g.comm.Current()
	p.g, p.known, p.start = g, v.Epoch, v.Epoch
	p.at.Store(&p2pPlace{epoch: v.Epoch, ver: v})
	p.in, p.posted, p.flows = map[p2pKey][]*message{}, map[p2pKey][]*p2pCall{}, make([]flow, len(g.slots))
}

// wait adds a call that waits for a rank since then, until done. The caller of these three holds p.mu.
func (p *p2p) wait(c *p2pCall) (seq uint64) {
	p.calls++
	seq = waitfor.Message(p.calls, c.tag, c.op == ops.Send)
	p.waits = append(p.waits, p2pWait{seq, c.rank, p.g.w.ground.Now(), p.g.w.waits.begin()})
	c.blocked++
	p.show()
	return seq
}

func (p *p2p) done(c *p2pCall, seq uint64) {
	if i := slices.IndexFunc(p.waits, func(w p2pWait) bool { return w.seq == seq }); i >= 0 {
		p.g.w.waits.end(p.g.w.ground.Now() - p.waits[i].since)
		p.waits = slices.Delete(p.waits, i, i+1)
		c.blocked--
		p.show()
	}
}

// show shows people the oldest of the calls that wait.
func (p *p2p) show() {
	var w p2pWait
	if len(p.waits) > 0 {
		w = p.waits[0]
	}
	p.g.comm.ShowMessage(w.seq, w.rank, w.since)
}

// waiting is the oldest of the calls that wait.
func (p *p2p) waiting() (w p2pWait, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.waits) == 0 {
		return w, false
	}
	return p.waits[0], true
}

// p2pEpoch is the version that sends and receives are in. The error is that of a group that is over, or (Raise) of a loss
// that is not resumed from.
func (g *Group) p2pEpoch() (uint64, error) {
	for {
		p := g.p2p.at.Load()
		if p.err != nil {
			return p.epoch, p.err
		}
		v := p.ver.Next()
		if v == nil {
			return p.epoch, nil
		}
		n := &p2pPlace{epoch: p.epoch, ver: v, losses: p.losses}
		n.pass(g, g.note(v))
		g.p2p.at.CompareAndSwap(p, n)
	}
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
// Errors: ctx's, or context.DeadlineExceeded after Options.Timeout: the message was not sent, and nothing happens to the
// group. *RankLost: rank to is not active, or (Raise) one that did not just leave was lost, and no operation has returned
// that yet (but see Options.KeepMessages). ErrFailed, ErrClosed, ErrEvicted: the group or the world is over.
func (g *Group) Send(ctx context.Context, buf Buffer, to int, tag uint32) (err error) {
	c, err := g.message(ops.Send, buf, to, tag)
	if err != nil {
		return err
	}
	if err = c.open(); err == nil {
		c.waited = true
		p := &g.p2p
		p.mu.Lock()
		p.line(c)
		p.mu.Unlock()
		if c.await(ctx); c.turn {
			p.sent(c, c.transmit(ctx, true))
		}
		err = c.err
	}
	return g.p2p.close(c, err)
}

// Recv takes the next message of rank from under tag into buf, which must have its length in bytes: else the message
// stays, and the error says how long it is. Of several receives for a message the one that was called first gets it. What a
// rank sent before it was lost can still be received, in a Raise group until the loss is returned, and before what its
// replacement sends. Of the processes that a rank has had at most Window bytes are kept: when another one sends its first
// message, those of the oldest are dropped, all that one process has sent or nothing.
//
// It waits at most Options.Timeout. Errors are those of Send; *RankLost: nothing more comes from that rank.
func (g *Group) Recv(ctx context.Context, buf Buffer, from int, tag uint32) error {
	_, err := g.recv(ctx, buf, from, tag)
	return err
}

// RecvAny is Recv from whomever a message under tag comes first, and says from whom. It goes on if one of them is lost (in a
// Continue group), as long as another one is active.
func (g *Group) RecvAny(ctx context.Context, buf Buffer, tag uint32) (from int, err error) {
	return g.recv(ctx, buf, anybody, tag)
}

func (g *Group) recv(ctx context.Context, buf Buffer, rank int, tag uint32) (from int, err error) {
	c, err := g.message(ops.Recv, buf, rank, tag)
	if err != nil {
		return anybody, err
	}
	if err = c.barred(); err == nil {
		c.waited = true
		p := &g.p2p
		p.mu.Lock()
		p.take(c, true)
		p.mu.Unlock()
		c.receive(ctx)
		c.await(ctx)
		err = c.err
	}
	from = c.from
	return from, g.p2p.close(c, err)
}

// StartSend is Send that waits for nothing: buf belongs to the Work until that has ended. Several to one rank under one tag
// arrive in the order of the calls, also among those of Send. Any number of them may be under way: a program that starts its
// sends, then its receives, and then waits for all, comes to an end, whatever their sizes and order, if each has its
// counterpart.
//
// The Work ends as Send would return: after limit (one, or none: Options.Timeout) at the latest. StartSend itself fails only if the
// call makes no sense, or the group or the world is over here.
func (g *Group) StartSend(buf Buffer, to int, tag uint32, limit ...time.Duration) (*Work, error) {
	return g.StartSendWith(buf, to, tag, limited(limit))
}

// StartSendWith is StartSend with options.
func (g *Group) StartSendWith(buf Buffer, to int, tag uint32, opts MessageOptions) (*Work, error) {
	w, c, err := g.startMessage(ops.Send, buf, to, tag, opts)
	if err != nil || w.Done() {
		return w, err
	}
	p := &g.p2p
	p.mu.Lock()
	c.waited = true // we are here, and send it as far as it goes at once
	p.line(c)
	c.waited = false
	c.expire()
	turn := c.turn
	p.mu.Unlock()
	if turn {
		if err := c.transmit(context.Background(), false); err != errLater {
			p.sent(c, err)
		} else {
			go c.push()
		}
	}
	return w, nil
}

// StartRecv is Recv, or (from -1) RecvAny, that waits for nothing: buf belongs to the Work until that has ended, and Work.From
// says then who has sent it. Receives that are posted before their messages come take them as they come: nothing is kept
// for them, and Window does not hold their senders up. Receives for the same messages get them in the order of the calls.
//
// Its end and its errors are as StartSend has them.
func (g *Group) StartRecv(buf Buffer, from int, tag uint32, limit ...time.Duration) (*Work, error) {
	return g.StartRecvWith(buf, from, tag, limited(limit))
}

// StartRecvWith is StartRecv with options.
func (g *Group) StartRecvWith(buf Buffer, from int, tag uint32, opts MessageOptions) (*Work, error) {
	w, c, err := g.startMessage(ops.Recv, buf, from, tag, opts)
	if err != nil || w.Done() {
		return w, err
	}
	p := &g.p2p
	p.mu.Lock()
	p.take(c, true)
	c.expire()
	p.mu.Unlock()
	return w, nil
}

// startMessage makes the Work of a message. It has ended already if nothing can come of it.
func (g *Group) startMessage(op ops.Op, buf Buffer, rank int, tag uint32, opts MessageOptions) (*Work, *p2pCall, error) {
	c, err := g.message(op, buf, rank, tag)
	if err != nil {
		return nil, nil, err
	}
	c.apply(opts)
	c.work = &Work{g: g, msg: c, from: anybody}
	if op == ops.Send {
		err = c.open()
	} else {
		err = c.barred()
	}
	if err != nil {
		g.p2p.mu.Lock()
		g.p2p.end(c, anybody, err)
		g.p2p.mu.Unlock()
	}
	return c.work, c, nil
}

// p2pCall is a send or a receive under way. What changes while it waits is guarded by p2p.mu.
type p2pCall struct {
	g      *Group
	p2pKey // the other rank, or anybody, and the tag
	data   []byte
	limit  time.Duration
	opts   MessageOptions
	due    atomic.Int64 // when limit expires; 0: it has not begun to count
	local
	work    *Work         // of StartSend and StartRecv
	waited  bool          // its caller waits for wake
	wake    chan struct{} // it has ended, or has its turn
	timer   *time.Timer   // ends it, if nobody waits for it
	ended   chan struct{} // closed with the work; nil: nobody has waited for that
	edge    uint64        // of the wait-for graph; 0: it has not waited yet
	blocked int           // callers that wait for it

	over bool
	from int
	err  error

	// Of a send.
	dst   collectives.Member
	known uint64       // p2p.known when it was issued
	turn  bool         // it is the one that goes to its rank now
	stop  error        // why it is given up in its turn
	off   int          // what has gone
	frame device.Frame // the next part
	loan  device.Loan  // of data, during its turn

	// Of a receive.
	order   uint64
	msg     *message // what it takes
	copying bool     // its caller does that
}

// message makes a call. The error is of one that makes no sense, or for which it is too late.
func (g *Group) message(op ops.Op, buf Buffer, rank int, tag uint32) (*p2pCall, error) {
	if err := g.w.goesOn(); err != nil {
		return nil, err
	}
	if (rank < 0 || rank >= g.Size() || rank == g.rank) && (rank != anybody || op == ops.Send || g.Size() == 1) {
		what := "send to"
		if op == ops.Recv {
			what = "receive from"
		}
		return nil, fmt.Errorf("serry: cannot %s group rank %d: this is rank %d of %d", what, rank, g.rank, g.Size())
	}
	if err := g.overErr(); err != nil {
		return nil, err
	}
	p := &g.p2p
	p.mu.Lock()
	var c *p2pCall
	if n := len(p.spare); n > 0 {
		c, p.spare = p.spare[n-1], p.spare[:n-1]
	} else {
		c = &p2pCall{wake: make(chan struct{}, 1)}
	}
	known := p.known
	p.mu.Unlock()
	g.markUsed()
	*c = p2pCall{g: g, known: known, p2pKey: p2pKey{rank, tag}, data: buf.Data, limit: g.opts.Timeout, wake: c.wake, from: anybody}
	in, out, peer := len(buf.Data), 0, rank
	if op == ops.Recv {
		in, out = out, in
	}
	if rank == anybody {
		peer = g.rank // so it stands in the record: from itself a rank receives nothing
	}
	c.local = g.trackLocal(op, peer, uint64(tag), in, out, g.w.ground.Now())
	c.countFrom(c.begin)
	return c, nil
}

// close ends a call for which its caller has waited.
func (p *p2p) close(c *p2pCall, err error) error {
	p.g.trackLocalEnd(&c.local, err)
	p.mu.Lock()
	p.returned(c, err)
	select {
	case <-c.wake:
	default:
	}
	*c = p2pCall{wake: c.wake}
	p.spare = append(p.spare, c)
	p.mu.Unlock()
	return err
}

func (c *p2pCall) String() string {
	switch {
	case c.op == ops.Send:
		return fmt.Sprintf("send to rank %d, tag %d", c.g.slots[c.rank], c.tag)
	case c.rank == anybody:
		return fmt.Sprintf("receive from any rank, tag %d", c.tag)
	}
	return fmt.Sprintf("receive from rank %d, tag %d", c.g.slots[c.rank], c.tag)
}

// barred is why nothing is issued in a group that was aborted here.
func (c *p2pCall) barred() error {
	if a := c.g.aborted.Load(); a != nil {
		if _, err := c.g.p2pEpoch(); err != nil {
			return err
		}
		return a
	}
	return c.unresumed()
}

// open finds the process that a send is for.
func (c *p2pCall) open() error {
	if err := c.barred(); err != nil {
		return err
	}
	m, ok := c.g.comm.Member(c.rank)
	if !ok {
		return c.g.lostRank(c.rank, "the receiver is no longer active")
	}
	c.dst = m
	return nil
}

// end ends a call. The caller holds p.mu.
func (p *p2p) end(c *p2pCall, from int, err error) {
	c.over, c.from, c.err = true, from, err
	if c.timer != nil {
		c.timer.Stop()
	}
	if w := c.work; w != nil {
		p.g.trackLocalDone(&c.local, err)
		w.from, w.err = from, err
		w.over()
	}
	poke(c.wake)
}

// await waits until the call has ended, or a send has its turn. The deadline and the end of ctx end it.
func (c *p2pCall) await(ctx context.Context) {
	p := &c.g.p2p
	p.mu.Lock()
	defer p.mu.Unlock()
	for !c.over && !c.turn {
		left := c.left()
		switch {
		case ctx.Err() != nil:
			p.quit(c, during(c.String(), ctx.Err()))
			continue
		case left <= 0:
			p.quit(c, c.late())
			continue
		case c.edge == 0:
			c.edge = p.wait(c)
			p.reportLoss()
			continue
		}
		p.mu.Unlock()
		c.g.w.ground.Await(ctx, left, c.wake)
		p.mu.Lock()
	}
	p.done(c, c.edge)
	c.edge = 0
}

// wait waits for the Work of a message.
func (c *p2pCall) wait(ctx context.Context) error {
	w, p := c.work, &c.g.p2p
	if !w.done.Load() {
		p.mu.Lock()
		if c.ended == nil {
			c.ended = make(chan struct{})
			w.listen(&ear{ch: c.ended})
		}
		if _, limited := ctx.Deadline(); !limited {
			c.startTimeout()
		}
		edge := p.wait(c)
		p.reportLoss()
		p.mu.Unlock()
		c.g.w.ground.Await(ctx, 0, c.ended)
		p.mu.Lock()
		p.done(c, edge)
		p.mu.Unlock()
		if !w.done.Load() {
			return during("waiting for "+c.String(), ctx.Err())
		}
	}
	if w.err != nil {
		p.mu.Lock()
		p.returned(c, w.err)
		p.mu.Unlock()
		c.g.w.watch.dumps.wait()
	}
	return w.err
}

// quit gives up a call that waits. The caller holds p.mu.
func (p *p2p) quit(c *p2pCall, err error) {
	if c.over || c.turn {
		return
	}
	if c.op == ops.Send {
		out := &p.flows[c.rank].out
		out.line = slices.DeleteFunc(out.line, func(x *p2pCall) bool { return x == c })
		out.unconfirmed = slices.DeleteFunc(out.unconfirmed, func(x *p2pCall) bool { return x == c })
		p.end(c, anybody, err)
		p.next(c.rank)
		return
	}
	begun := c.msg != nil
	p.withdraw(c)
	p.end(c, anybody, err)
	if begun {
		p.review() // another receive may wait for that message
	}
}

// has says that the last version has this member, not another process in its place.
func (g *Group) has(m collectives.Member) bool {
	x, ok := g.comm.Member(m.Rank)
	return ok && x.Inc == m.Inc
}

func (g *Group) lostRank(rank int, why string) error {
	for _, e := range g.p2p.at.Load().losses {
		if slices.Contains(e.Lost, rank) {
			return e
		}
	}
	return &RankLost{Lost: []int{rank}, Slots: []int{g.slots[rank]}, Epoch: g.comm.Current().Epoch, Why: why}
}

// overErr is why nothing can be called any more in the group; nil if something can.
func (g *Group) overErr() error {
	if err := g.w.overErr(); err != nil {
		return err
	}
	if g.closed.Load() {
		return fmt.Errorf("%w: group %x", ErrClosed, g.id)
	}
	return nil
}
