package collectives

import (
	"errors"
	"math"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/regcache"
)

// In the one-shot algorithm, a rank sends each remote member one frame with its call and its part for that member. For a large part, the
// frame carries only the extents. The member then reads the part into its output, or into scratch memory if the part must be reduced. Such
// an operation has a completion hop, which a rank enters only after its own reads. So once a rank has completed the operation, no peer
// still reads its memory.

// remote is the state of an operation's one-sided reads, and of the memory that it lets others read.
type remote struct {
	used    bool // the operation may need reads: the version has remote members, or the operation follows a schedule
	exports exports
	reads   []partRead
	seen    uint64 // the value of inbox.described when the inbox was last searched for new extents
	packed  []byte // a contiguous copy of an input that has more than maxPieces slices
	bulk    bool   // the operation has exported memory or started a read

	attached []byte               // Exchange: the block that this rank's parts refer to
	runs     []regcache.Range     // the committed ranges of attached
	fetch    func(parts [][]byte) // for an Exchange: the callback that starts the reads from other ranks' blocks; nil once it has run
	pulls    bool                 // for an Exchange: fetch reads GPU memory, including that of local members

	lender *gpus  // set if the operation has exported GPU memory, whose keys must be revoked unless the operation completes
	lentIn uint64 // the epoch in which lender exported it
}

// partRead is a read of a remote member's part, or of a range in the block that is attached to the part.
type partRead struct {
	*read
	part *part // nil if the read is from GPU memory
}

// maxPieces is the largest number of slices that remote members read separately. An input with more is first copied into one.
const maxPieces = 256

// end cancels the operation's reads and revokes its exports. When it returns, no other host can access the operation's memory. completed
// tells that all peers have finished their reads.
func (x *remote) end(completed bool) {
	if x.used {
		x.release(completed)
	}
}

func (x *remote) release(completed bool) {
	for _, r := range x.reads {
		r.free()
	}
	x.exports.releaseHeld(!completed)
	x.exports.revoke()
	if x.lender != nil && !completed {
		x.lender.fence(x.lentIn)
	}
	clear(x.reads)
	*x = remote{exports: x.exports, reads: x.reads[:0], runs: x.runs}
}

// Bulk reports whether the operation moves data by one-sided reads. Its caller should sleep rather than spin, because the
// transport may need the core.
func (o *Op) Bulk() bool { return o.remote.bulk && !o.gpu.on }

// inlinePart reports whether a part is sent inside its frame. The frame must also have room for the call header.
func (sp *stagingPath) inlinePart(o *Op, n int) bool {
	if n > maxInlinePart {
		n = math.MaxInt
	}
	return sp.inline(o, n)
}

const maxInlinePart = wire.MaxPayload - callBytes - extentBytes

// sendParts sends each remote member its part, until a link is full.
func (sp *stagingPath) sendParts(o *Op, s *stagingBuffer) (moved bool) {
	for ; o.sentTo < len(o.Ver.remotes); o.sentTo++ {
		p := o.Ver.remotes[o.sentTo]
		f, err := sp.partFrame(o, s, p.Rank)
		if err != nil {
			return moved
		}
		if err := sp.outbox.send(p, f); errors.Is(err, device.ErrFull) {
			sp.waker.retryWithin(fullWait)
			return moved
		}
		moved = true // the mesh handles a broken link: either it reconnects, or the peer is evicted
	}
	return moved
}

// partFrame makes the frame for a member of another host. It fails if memory cannot be registered.
func (sp *stagingPath) partFrame(o *Op, s *stagingBuffer, to int) (f *device.Frame, err error) {
	src, from, n := sp.partFor(o, s, to)
	x, b := &o.remote, sp.outbox.frame(callBytes)
	f = sp.outbox.frameOf(o, wire.KindData)
	o.h.put(b)
	if len(x.attached) > 0 {
		f.Flags, x.bulk = flagAttached, true
		b, err = x.describeAttached(sp.common, o, f, b)
		if err != nil {
			return nil, err
		}
	}
	if sp.inlinePart(o, n) && len(b)+n <= wire.MaxPayload {
		b = slices.Grow(b, n)[:len(b)+n]
		src.read(b[len(b)-n:], from)
	} else {
		f.Flags, x.bulk = f.Flags|flagExtents, true
		b, err = x.describe(sp.common, o, b, &src, from, n)
		if err != nil {
			return nil, err
		}
	}
	sp.outbox.buf, f.Payload, f.Total = b, b, uint64(len(b))
	return f, nil
}

// describe lets remote members read the n bytes at offset off of src, and appends their extents to list.
func (x *remote) describe(c *common, o *Op, list []byte, src *buffer, off, n int) (_ []byte, err error) {
	if src.pieces() > maxPieces {
		if x.packed == nil {
			x.packed = slices.Concat(src.many...)
		}
		*src = buffer{one: x.packed}
	}
	for n > 0 && err == nil {
		b, piece := src.locate(off, n)
		list, err = x.exports.describe(c, o, list, b, piece)
		off, n = off+len(b), n-len(b)
	}
	return list, err
}

// partFor returns the part for a remote member, which is the n bytes at offset off of src.
func (sp *stagingPath) partFor(o *Op, s *stagingBuffer, to int) (src buffer, off, n int) {
	switch {
	case o.Kind == AllToAll:
		return o.in, o.offs[to], o.InParts[to]
	case o.Kind.parted():
		off, n = o.forRank(sp.cfg.Rank, to)
		return o.in, off, n
	case o.Kind == Exchange || o.single:
		src.one = o.ownParts(s)
	default:
		src = o.in
	}
	if o.InParts != nil {
		return src, o.offs[to], o.InParts[to]
	}
	return src, 0, int(o.h.length)
}

// readParts starts to read each remote contribution whose location has been announced, and marks the finished ones as complete.
func (sp *stagingPath) readParts(o *Op) (moved bool) {
	x := &o.remote
	if n := sp.inbox.described.Load(); n != x.seen && o.arrived < sp.size {
		x.seen = n
		for _, p := range o.Ver.remotes {
			q := sp.inbox.announced(p.Rank, o)
			if q != nil && len(q.extents) > 0 && q.set == o.Ver.digest && q.h.digest == o.h.digest {
				sp.startPart(o, p, q)
				moved = true
			}
		}
	}
	x.reads = slices.DeleteFunc(x.reads, func(r partRead) bool {
		if !r.done() {
			return false
		}
		r.free()
		if r.part != nil {
			sp.inbox.setReading(r.part, false)
		}
		faultpoint.Hit(faultpoint.PullMid)
		moved = true
		return true
	})
	if x.pulls {
		sp.recordAwaitedPull(o)
	}
	return moved
}

// startPart chooses the destination of a part whose extents have arrived, and starts the read. A part of the wrong length is not read, and
// the step that consumes it reports the mismatch.
func (sp *stagingPath) startPart(o *Op, p *peer, q *part) {
	at, n, inPlace := sp.destination(o, p.Rank, q.length)
	from := extents{list: q.extents}
	sp.inbox.mu.Lock()
	defer sp.inbox.mu.Unlock()
	q.extents = q.extents[:0]
	if n != q.length || n == 0 {
		q.reading = false
		return
	}
	r := sp.reader.newRead(p)
	q.inPlace = inPlace
	if !inPlace {
		q.data = sp.inbox.pool.get(n)
		r.requests = from.into(r.requests, q.data)
	}
	for inPlace && n > 0 {
		dst := o.out.at(at, n)
		r.requests = from.into(r.requests, dst)
		at, n = at+len(dst), n-len(dst)
	}
	o.remote.reads, o.remote.bulk = append(o.remote.reads, partRead{r, q}), true
}

// destination returns the length that a rank's part must have. It also reports whether the part can be read straight into the output, and
// at which offset. Such a read writes the output before the decision, so that range must not hold input that a peer or a restart still
// needs.
func (sp *stagingPath) destination(o *Op, from, offered int) (at, n int, inPlace bool) {
	me := sp.cfg.Rank
	switch o.Kind {
	case Barrier:
		return 0, 0, false
	case Exchange:
		return 0, min(offered, max(sp.cfg.Shape.SlotBytes, sp.cfg.MaxExchange)), false
	case AllReduce:
		return 0, o.Call.out, false
	case Reduce, ReduceScatter:
		return 0, o.part(from, me), false
	case Broadcast, Scatter:
		if from == o.Root {
			n = o.Call.out
		}
		return 0, n, true
	}
	if !o.takes(me) {
		return 0, 0, false
	}
	for _, n := range o.OutParts[:from] {
		at += n
	}
	return at, o.OutParts[from], o.Kind == Gather || !o.in.overlaps(&o.out) || o.Kind == AllGather && o.gathersInPlace(me)
}

// fetch runs the fetch callback of an exchange, which starts the reads from the attached blocks. All parts must have arrived.
func (sp *stagingPath) fetch(o *Op) error {
	fetch := o.remote.fetch
	o.remote.fetch = nil
	if !o.remote.pulls && !slices.ContainsFunc(o.Ver.remotes, func(p *peer) bool { return o.parts[p.Rank].attached.length > 0 }) {
		return nil
	}
	for r := range sp.srcs {
		var err error
		sp.srcs[r], err = sp.whole(o, r)
		if err != nil {
			return err
		}
	}
	sp.blocks.op = o
	fetch(sp.srcs)
	o.remote.coverFetch()
	return nil
}

// readAttached adds a read of the block that a rank has attached to its part.
func (sp *stagingPath) readAttached(o *Op, rank int, offset uint64, dst []byte) {
	x, q := &o.remote, o.parts[rank]
	i := len(x.reads) - 1
	for i >= 0 && x.reads[i].part != q {
		i--
	}
	if i < 0 {
		i, x.reads, x.bulk = len(x.reads), append(x.reads, partRead{sp.reader.newRead(o.Ver.peers[rank]), q}), true
		sp.inbox.setReading(q, true)
	}
	r := x.reads[i]
	from, _ := q.locate(offset, uint64(len(dst)))
	r.requests = append(r.requests, device.Request{Op: device.Read, Key: from.key, Offset: from.offset, Local: dst})
}
