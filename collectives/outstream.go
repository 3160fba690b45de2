package collectives

import (
	"errors"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
)

// Over TCP, a read would cost two more trips and several thread switches. So a one-shot operation pushes its large data as a stream: frames
// that follow the part's frame at once. A stream has the part's data if that is large, and then the attached rows of an exchange. The links
// send straight from the memory that holds them.
//
// The receiver may not know yet where the bytes belong. It buffers the start of the stream, which is called the window (instream.go). The
// sender sends the rest only after a credit, which the receiver sends when the stream has its destination. So a link never has to stop
// reading, and membership messages are not held up.

const (
	// maxCopiedPart is the size up to which a part is copied into its frame, which is faster than a second frame.
	maxCopiedPart = 16 << 10
	// A window has windowFrames frames, which is as much as Linux lets a socket send by default. In a large group it has fewer, so that
	// the windows of one operation have at most allWindowFrames together.
	windowFrames    = 16
	allWindowFrames = 256
	// burstFrames is the number of frames in one write.
	burstFrames = 4
	// maxFramePieces limits the number of separate ranges in one frame.
	maxFramePieces = 256
	// creditPhase is a flag in inKey.phase. It marks a credit, rather than an announcement of the completion hop.
	creditPhase = 1 << 6
)

// streamShape describes a stream. The part's frame carries it after the call header, with 8 bytes for each field.
type streamShape struct {
	length int // the bytes of the stream
	data   int // the bytes at its start that are the part's data; the rest is from the attached block
	window int // the bytes that are sent without a credit
}

func (s streamShape) append(b []byte) []byte {
	return le.AppendUint64(le.AppendUint64(le.AppendUint64(b, uint64(s.length)), uint64(s.data)), uint64(s.window))
}

// parseStreamShape reads what append has written, and returns the rest of b.
func parseStreamShape(b []byte) (_ streamShape, rest []byte, ok bool) {
	if len(b) < 24 {
		return streamShape{}, nil, false
	}
	length, data, window := le.Uint64(b), le.Uint64(b[8:]), le.Uint64(b[16:])
	return streamShape{int(length), int(data), int(window)}, b[24:], 0 < window && window <= length && data <= length && length <= maxPart
}

// streams is the state of the streams that one operation sends and receives. It is owned by the driver.
type streams struct {
	out      []outStream // by rank; empty until the operation has a stream to send
	in       []*part     // the parts whose streams have been accepted, and have not ended
	unsent   int         // the number of open streams in out
	expected bool        // expectStreams has run
	loan     device.Loan // lets the links read the streams' memory until the operation ends
}

// outStream is a stream to one member.
type outStream struct {
	streamShape
	source      buffer   // the stream's bytes
	attached    []byte   // see Blocks.AttachFor
	listed      [][]byte // the ranges that Blocks.Send has listed
	listedBytes int
	sent        int
	open        bool // the part's frame has been sent, and the stream has not ended
	credited    bool
}

// streamTo returns the stream to a rank.
func (x *streams) streamTo(o *Op, rank int) *outStream {
	if n := len(o.Ver.peers); len(x.out) == 0 {
		if cap(x.out) < n {
			x.out = make([]outStream, n)
		}
		x.out = x.out[:n]
	}
	return &x.out[rank]
}

func (s *outStream) list(b []byte) {
	s.listed, s.listedBytes = appendPiece(s.listed, b), s.listedBytes+len(b)
}

func haveRDMA(p, q *peer) bool { return p.RDMA != plan.RDMACosts{} && q.RDMA != plan.RDMACosts{} }

// pushes reports whether n bytes for a member are sent as a stream. Otherwise the member reads them.
func (c *common) pushes(o *Op, to *peer, n int) bool {
	switch me := o.Ver.peers[c.cfg.Rank]; {
	case c.cfg.Regions == nil:
		return true
	case haveRDMA(me, to):
		return false
	case max(me.Addresses, to.Addresses) > 1: // reads use all addresses, and the link only the first
		return n <= c.cfg.InlineBytes
	case o.Provisional: // such a dispatch must not wait for a credit, since the receiver may call Dispatched much later
		return n <= c.windowBytes(o.Ver)
	}
	return true
}

// pieceBytes returns the size of the frames of a stream.
func (c *common) pieceBytes() int {
	if c.cfg.PushBytes > 0 {
		return min(max(c.cfg.PushBytes, minPushBytes), wire.MaxPayload)
	}
	return wire.MaxPayload
}

func (c *common) windowBytes(v *Version) int {
	return c.pieceBytes() * min(max(allWindowFrames/len(v.remotes), 1), windowFrames)
}

// prepareStream returns the stream for a member, or nil if nothing is pushed to it. Its part is the n bytes at offset off of src, and
// inline tells that the part travels in its frame.
func (sp *stagingPath) prepareStream(o *Op, to *peer, src *buffer, off, n int, inline bool) *outStream {
	x, s := &o.remote, o.remote.streamTo(o, to.Rank)
	s.streamShape = streamShape{}
	pieces := s.source.many[:0]
	if !inline && sp.pushes(o, to, n) {
		s.length, s.data, pieces = n, n, src.appendPieces(pieces, off, n)
	}
	switch {
	case x.listed && sp.pushes(o, to, s.length+s.listedBytes):
		s.length, pieces = s.length+s.listedBytes, append(pieces, s.listed...)
	case !x.listed && sp.cfg.Regions == nil:
		s.length, pieces = s.length+len(x.attached), appendPiece(pieces, x.attached)
	}
	s.source, s.window = buffer{many: pieces}, min(s.length, sp.windowBytes(o.Ver))
	switch {
	case s.length == 0:
		return nil
	case o.Provisional || o.Kind == Exchange && !x.listed:
		s.window = s.length
	case o.Kind == Exchange: // the receiver needs the part's data to tell where the rows belong
		s.window = min(s.length, s.data+s.window)
	}
	return s
}

// sendStreams continues the open streams, with one burst for each in turn. If the caller waits for the operation, it sends only one round,
// so that the caller receives in between. Otherwise it sends the whole windows, which then travel while the program works.
func (sp *stagingPath) sendStreams(o *Op, head bool) (moved bool) {
	var awaited uint64
	for more := true; more; {
		more, awaited = false, 0
		for i := range o.Ver.remotes {
			p := o.Ver.remoteAfter(i)
			switch s := &o.remote.out[p.Rank]; {
			case !s.open:
			case sp.sendBurst(o, p, s):
				moved, more = true, more || !head && s.open && s.sent < s.window
			default:
				awaited = stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(p.Slot)
			}
		}
	}
	sp.awaits[awaitsStream].Store(awaited)
	return moved
}

// awaitsStream is the index in common.awaits of a member that a stream is waiting for.
const awaitsStream = 1

// sendBurst sends the next frames of a stream in one system call, and reports whether it could send any.
func (sp *stagingPath) sendBurst(o *Op, to *peer, s *outStream) bool {
	defer sp.outbox.cork.Flush()
	n := 0
	for n < burstFrames && s.open && sp.sendPiece(o, to, s) {
		n++
	}
	return n > 0
}

// sendPiece sends the next frame of a stream. It returns false if the link is full, or a credit is needed first.
func (sp *stagingPath) sendPiece(o *Op, to *peer, s *outStream) bool {
	end := s.window
	if s.sent >= s.window {
		s.credited = s.credited || sp.inbox.holdFrom(to.Rank, o.Ver.Epoch, o.Seq, o.Phase|creditPhase)
		if !s.credited {
			return false
		}
		end = s.length
	}
	end = min(end, s.sent+sp.pieceBytes())
	pieces, at := sp.outbox.pieces[:0], s.sent
	for at < end && len(pieces) < maxFramePieces {
		b := s.source.at(at, end-at)
		pieces, at = append(pieces, b), at+len(b)
	}
	f := sp.outbox.frameOf(o, wire.KindData)
	f.Flags, f.Offset, f.Total = flagPiece, uint64(s.sent), uint64(s.length)
	f.CallDigest = pieceDigest(sp.cfg.Group, inKey{sp.cfg.Rank, o.Ver.Epoch, o.Seq, o.Phase}, s.sent)
	switch {
	case len(pieces) == 1:
		f.Payload, f.Loan = pieces[0], &o.remote.loan
	case to.Gathers:
		f.Pieces, f.Loan = pieces, &o.remote.loan
	default:
		f.Payload = sp.outbox.frame(at - s.sent)
		s.source.read(f.Payload, s.sent)
	}
	err := sp.outbox.sendCorked(to, f)
	clear(pieces)
	sp.outbox.pieces, f.Payload = pieces, nil
	if errors.Is(err, device.ErrFull) {
		sp.waker.retryWithin(fullWait)
		return false
	}
	faultpoint.Hit(faultpoint.PublishMid)
	s.sent = at
	if s.sent == s.length {
		s.open = false
		o.remote.unsent--
	}
	return true
}

// pieceDigest returns the CallDigest of the frame at an offset of a stream. The link matches a posted receive by it alone.
func pieceDigest(group uint64, k inKey, offset int) uint64 {
	return hashAll(group, uint64(k.rank), k.epoch, k.seq, uint64(k.phase), uint64(offset))
}

// endStreams stops the links from reading or writing the memory of an operation's streams. It waits for no peer.
func (sp *stagingPath) endStreams(o *Op) {
	x := &o.remote.streams
	x.loan.End()
	for i := range x.out {
		s := &x.out[i]
		clear(s.source.many)
		clear(s.listed)
		*s = outStream{source: buffer{many: s.source.many[:0]}, listed: s.listed[:0]}
	}
	if x.unsent > 0 {
		sp.awaits[awaitsStream].Store(0)
	}
	sp.inbox.closeStreams(o)
	clear(x.in)
	x.out, x.in, x.unsent, x.expected = x.out[:0], x.in[:0], 0, false
}
