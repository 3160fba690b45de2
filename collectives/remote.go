package collectives

import (
	"errors"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/regcache"
)

// In the one-shot algorithm, a rank sends each remote member one frame with its call and its part for that member. A large part does not
// travel in that frame. Over TCP it follows as a stream (outstream.go). With RDMA the frame carries its extents, and the member reads it.
// Either way it arrives in the output, or in scratch memory if it must be reduced. Such an operation has a completion hop, which a rank
// enters only when it has all its data. So once a rank has completed the operation, no peer still needs its memory.

// remote is the state of an operation's streams and one-sided reads, and of the memory that it lets others read.
type remote struct {
	used    bool // the operation may need reads: the version has remote members, or the operation follows a schedule
	exports exports
	reads   []partRead
	seen    uint64 // the value of inbox.described when the inbox was last searched for new extents
	packed  []byte // a contiguous copy of an input that has more than maxPieces slices
	bulk    bool   // the operation has exported memory or started a read

	streams

	attached []byte               // Exchange: the block that this rank's parts refer to
	runs     []regcache.Range     // the committed ranges of attached
	fetch    func(parts [][]byte) // for an Exchange: the callback that starts the reads from other ranks' blocks
	fetched  bool                 // for an Exchange: all reads have been started
	listed   bool                 // for an Exchange: Blocks.Send has listed the ranges that each rank reads
	pulls    bool                 // for an Exchange: fetch reads GPU memory, including that of local members

	prepare    func(parts [][]byte) (done bool, err error) // the callback of Blocks.BeforeSend, until it is done
	fetchAgain func()                                      // the callback of Blocks.AfterLocalFetches, until it has run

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
	*x = remote{exports: x.exports, reads: x.reads[:0], runs: x.runs, streams: x.streams}
}

// Bulk reports whether the operation moves data by one-sided reads. Its caller should sleep rather than spin, because the
// transport may need the core.
func (o *Op) Bulk() bool { return o.remote.bulk && !o.gpu.on }

// inlinePart reports whether a part for a member is sent inside its frame.
func (sp *stagingPath) inlinePart(o *Op, to *peer, n int) bool {
	return o.h.whole || sp.retains(o) || n <= sp.inlineLimit(o.Ver.peers[sp.cfg.Rank], to)
}

// inlineLimit returns the size up to which a part between two members is copied into its frame.
func (sp *stagingPath) inlineLimit(from, to *peer) int {
	if haveRDMA(from, to) {
		return min(sp.cfg.InlineBytes, maxInlinePart)
	}
	return min(sp.cfg.InlineBytes, maxCopiedPart)
}

// maxInlinePart leaves room in the frame for the call header and an attachment.
const maxInlinePart = wire.MaxPayload - callBytes - extentBytes

// sendParts sends each remote member its part, as far as the links and the credits allow. Each rank starts with the member after itself,
// so that they do not all send to the same one first.
func (sp *stagingPath) sendParts(o *Op, s *stagingBuffer, head bool) (moved bool) {
	if !sp.sendSummaries(o, s) {
		return false
	}
	for ; o.sentTo < len(o.Ver.remotes); o.sentTo++ {
		p := o.Ver.remoteAfter(o.sentTo)
		if o.summary != nil && o.summary.has(p.Rank) && p.asked.Load() < o.Seq {
			moved = true
			continue
		}
		f, stream, err := sp.partFrame(o, s, p)
		if err != nil {
			return moved
		}
		if stream == nil {
			err = sp.outbox.send(p, f)
		} else {
			err = sp.outbox.sendCorked(p, f) // sendBurst writes it together with the start of the stream
		}
		clear(f.Pieces)
		if errors.Is(err, device.ErrFull) {
			sp.waker.retryWithin(fullWait)
			return moved
		}
		moved = true // the mesh handles a broken link: either it reconnects, or the peer is evicted
		if stream != nil {
			stream.open = true
			o.remote.unsent++
			sp.sendBurst(o, p, stream)
		}
	}
	return o.remote.unsent > 0 && sp.sendStreams(o, head) || moved
}

// partFrame makes the frame for a member of another host, and returns the stream that must follow it, if any. It fails if memory cannot be
// registered.
func (sp *stagingPath) partFrame(o *Op, s *stagingBuffer, to *peer) (f *device.Frame, stream *outStream, err error) {
	src, from, n := sp.partFor(o, s, to.Rank)
	x, b := &o.remote, sp.outbox.frame(callBytes)
	f = sp.outbox.frameOf(o, wire.KindData)
	o.h.put(b)
	inline, attached := sp.inlinePart(o, to, n), x.attachedFor(to.Rank)
	if !inline || len(attached) > 0 {
		stream = sp.prepareStream(o, to, &src, from, n, inline)
	}
	if stream != nil {
		f.Flags, b = flagStream, stream.append(b)
	}
	switch {
	case stream != nil && stream.length > stream.data:
		f.Flags, b = f.Flags|flagAttached, extent{length: uint64(len(attached))}.append(b)
		if x.listed {
			f.Flags |= flagListed
		}
	case x.attachesFor(o, to.Rank):
		f.Flags, x.bulk = f.Flags|flagAttached, true
		b, err = x.describeAttached(sp.common, o, f, b, attached)
		if err != nil {
			return nil, nil, err
		}
	}
	switch {
	case stream != nil && stream.data > 0:
	case inline && len(b)+n <= wire.MaxPayload && to.Gathers: // the link copies the part
		sp.outbox.buf, sp.outbox.pieces = b, src.appendPieces(append(sp.outbox.pieces[:0], b), from, n)
		f.Pieces, f.Total = sp.outbox.pieces, uint64(len(b)+n)
		return f, stream, nil
	case inline && len(b)+n <= wire.MaxPayload:
		b = slices.Grow(b, n)[:len(b)+n]
		src.read(b[len(b)-n:], from)
	default:
		f.Flags, x.bulk = f.Flags|flagExtents, true
		b, err = x.describe(sp.common, o, b, &src, from, n)
		if err != nil {
			return nil, nil, err
		}
	}
	sp.outbox.buf, f.Payload, f.Total = b, b, uint64(len(b))
	return f, stream, nil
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
		b, _ := src.locate(off, n)
		list, err = x.exports.lend(c, o, list, b, maxShares)
		off, n = off+len(b), n-len(b)
	}
	return list, err
}

// partFor returns the part for a remote member, which is the n bytes at offset off of src.
func (sp *stagingPath) partFor(o *Op, s *stagingBuffer, to int) (src buffer, off, n int) {
	switch {
	case o.h.whole:
		return buffer{one: s.data}, 0, int(le.Uint64(s.wholeSize(sp.cfg.Rank)))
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

// receiveParts gives each large remote contribution its destination, starts to read it if necessary, and marks the finished ones as
// complete.
func (sp *stagingPath) receiveParts(o *Op) (moved bool) {
	x := &o.remote
	if !x.expected {
		sp.expectStreams(o)
	}
	if n := sp.inbox.described.Load(); n != x.seen && o.arrived < sp.size {
		x.seen = n
		for _, p := range o.Ver.remotes {
			q, _ := sp.inbox.announced(p.Rank, o)
			if q == nil || q.set != o.Ver.digest || q.h.digest != o.h.digest {
				continue
			}
			if len(q.extents) > 0 {
				sp.startPart(o, p, q)
				moved = true
			}
			if q.stream != nil && q.stream.from == nil {
				sp.acceptStream(o, p, q)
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
	return len(x.in) > 0 && sp.receiveStreams(o) || moved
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
	r := sp.reader.newRead(o, p)
	q.inPlace = inPlace
	if !inPlace {
		q.memory = sp.inbox.pool.get(n)
		q.data = q.memory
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
	x := &o.remote
	attached := slices.ContainsFunc(o.Ver.remotes, func(p *peer) bool { return o.parts[p.Rank].attached.length > 0 })
	for _, p := range o.Ver.remotes {
		if q := o.parts[p.Rank]; q.stream != nil && q.stream.from == nil {
			sp.acceptStream(o, p, q)
		}
	}
	if x.fetch != nil && (x.pulls || attached) {
		for r := range sp.srcs {
			var err error
			sp.srcs[r], err = sp.whole(o, r)
			if err != nil {
				return err
			}
		}
		sp.blocks.op = o
		x.fetch(sp.srcs)
		x.coverFetch()
	}
	x.fetched = true
	return sp.openAttachments(o)
}

// readAttached adds a read of the block that a rank has attached to its part.
func (sp *stagingPath) readAttached(o *Op, rank int, offset uint64, dst []byte) {
	x, q := &o.remote, o.parts[rank]
	if s := q.stream; s != nil && s.length > s.data {
		s.read(q.listed, int(offset), dst)
		return
	}
	i := len(x.reads) - 1
	for i >= 0 && x.reads[i].part != q {
		i--
	}
	if i < 0 {
		i, x.reads, x.bulk = len(x.reads), append(x.reads, partRead{sp.reader.newRead(o, o.Ver.peers[rank]), q}), true
		sp.inbox.setReading(q, true)
	}
	r := x.reads[i]
	from, _ := q.locate(offset, uint64(len(dst)))
	r.requests = append(r.requests, device.Request{Op: device.Read, Key: from.key, Offset: from.offset, Local: dst})
}
