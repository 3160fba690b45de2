package collectives

import (
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// inStream receives a stream from one member (outstream.go). Until the driver opens the stream by giving it a sink, its frames go into the
// early buffer, which holds the window. Afterwards they go into the sink. Where the next frame belongs in one piece of memory, a receive is
// posted there, and nothing is copied.
//
// Whoever delivers the frames shares the stream with the driver, under inbox.mu. The shape and the early buffer do not change once the
// part has arrived.
type inStream struct {
	streamShape
	have    int    // the bytes that have arrived
	early   []byte // nil if the stream was open before its part arrived
	part    *part  // set while the part waits for bytes of the stream
	needed  int    // how many bytes the part waits for
	landing *device.Landing

	open      bool
	sink      [][]byte // the destination of the stream's first sinkBytes; later bytes are discarded
	sinkBytes int
	cursor    buffer // over sink, for the deliveries

	// These belong to the driver.
	from     *peer // set by acceptStream
	credited bool
}

// streamOf returns the stream with a key, and creates it if necessary. The caller holds mu.
func (in *inbox) streamOf(k inKey) *inStream {
	s := in.streams[k]
	if s == nil {
		s = in.pool.stream()
		in.streams[k] = s
	}
	return s
}

// beginStream prepares for the stream that a part's frame has announced. It returns false if the window is larger than a correct peer's can
// be. The caller holds mu.
func (in *inbox) beginStream(k inKey, p *part, shape streamShape, from *peer, f *device.Frame) bool {
	limit, needed := windowFrames*wire.MaxPayload, shape.data
	if Kind(p.h.kind) == Exchange {
		limit += max(in.cfg.Shape.SlotBytes, in.cfg.MaxExchange) + len(in.cfg.Arena.mem)
		if !p.listed {
			needed = shape.length // Read may ask for any range, so the whole stream must be in the early buffer
		}
		if needed > shape.window {
			return false
		}
	}
	if shape.window > limit {
		return false
	}
	s := in.streamOf(k)
	s.streamShape, p.stream = shape, s
	if !s.open {
		s.early = in.pool.get(shape.window)
	}
	if Kind(p.h.kind) == Exchange && needed > 0 {
		s.part, s.needed, p.reading = p, needed, true
		if shape.data > 0 {
			p.data = s.early[:shape.data:shape.data]
		}
	}
	in.postNext(k, s, from, f)
	return true
}

// storePiece stores a frame of a stream. from is nil if the rank is not in the current version.
func (in *inbox) storePiece(rank int, from *peer, f *device.Frame) {
	payload := f.Landing.Take(f)
	k := inKey{rank, f.Version, f.Seq, f.Phase}
	in.mu.Lock()
	defer in.mu.Unlock()
	s := in.streams[k]
	if s == nil || f.Offset != uint64(s.have) || len(payload) > s.length-s.have {
		return
	}
	if s.landing != nil {
		s.landing.Withdraw(f.CallDigest)
	}
	switch {
	case s.open:
		s.cursor.fill(s.have, payload[:min(len(payload), max(s.sinkBytes-s.have, 0))])
	case len(payload) <= len(s.early)-s.have:
		early := buffer{one: s.early}
		early.fill(s.have, payload)
	default:
		return // a correct peer sends no more than the window without a credit
	}
	s.have += len(payload)
	if s.part != nil && s.have >= s.needed {
		s.part.reading, s.part = false, nil
	}
	in.postNext(k, s, from, f)
}

// postNext lets the link that has delivered f write the stream's next frame straight to its place. The caller holds mu.
func (in *inbox) postNext(k inKey, s *inStream, from *peer, f *device.Frame) {
	n := min(in.pieceBytes(), s.length-s.have)
	if n == 0 || from == nil || from.Inc != f.Inc {
		return
	}
	var dst []byte
	if !s.open {
		dst = s.early[s.have:min(s.have+n, len(s.early))]
	} else if s.have < s.sinkBytes {
		dst = s.cursor.at(s.have, min(n, s.sinkBytes-s.have))
	}
	if len(dst) == n {
		s.landing, f.Landing = &from.streams, &from.streams
		s.landing.Post(pieceDigest(in.cfg.Group, k, s.have), dst)
	}
}

// drop stops the link from writing the stream's memory. It returns true, for use with maps.DeleteFunc.
func (s *inStream) drop() bool {
	if s.have < s.length {
		s.landing.End()
	}
	return true
}

// closeStreams drops the streams that an operation receives. Their later frames are discarded.
func (in *inbox) closeStreams(o *Op) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if len(in.streams) == 0 {
		return
	}
	for _, p := range o.Ver.remotes {
		k := inKey{p.Rank, o.Ver.Epoch, o.Seq, o.Phase}
		if s := in.streams[k]; s != nil {
			s.drop()
			delete(in.streams, k)
			in.pool.putStream(s)
		}
	}
}

// openStream makes a stream's sink its destination, and copies there what has arrived already.
func (in *inbox) openStream(s *inStream) {
	in.mu.Lock()
	s.open, s.sinkBytes, s.cursor = true, bytesIn(nil, s.sink), buffer{many: s.sink}
	arrived := s.early[:min(s.have, s.sinkBytes)]
	in.mu.Unlock()
	sink := buffer{many: s.sink}
	sink.fill(0, arrived)
}

// expectStreams opens the streams whose data belongs in the output, if possible before their first frames arrive.
func (sp *stagingPath) expectStreams(o *Op) {
	o.remote.expected = true
	if o.Kind == Exchange || sp.retains(o) || o.Call.out <= sp.inlineLimit(o.Ver.peers[sp.cfg.Rank], o.Ver.peers[sp.cfg.Rank]) {
		return
	}
	for _, p := range o.Ver.remotes {
		at, n, inPlace := sp.destination(o, p.Rank, 0)
		if !inPlace || n <= sp.inlineLimit(p, o.Ver.peers[sp.cfg.Rank]) || !sp.pushes(o, p, n) {
			continue
		}
		sp.inbox.mu.Lock()
		s := sp.inbox.streamOf(inKey{p.Rank, o.Ver.Epoch, o.Seq, o.Phase})
		sp.inbox.mu.Unlock()
		s.sink = o.out.appendPieces(s.sink, at, n)
		sp.inbox.openStream(s)
	}
}

// acceptStream takes charge of the stream that follows a part. Unless the operation is an exchange, it also opens the stream. A part of the
// wrong length is discarded, and the step that consumes it reports the mismatch.
func (sp *stagingPath) acceptStream(o *Op, p *peer, q *part) {
	s := q.stream
	at, n, inPlace := sp.destination(o, p.Rank, q.length)
	sp.inbox.mu.Lock()
	switch {
	case o.Kind == Exchange:
		s.sink = appendPiece(s.sink, s.early[:s.data])
	case n != s.data:
	case s.open:
		q.inPlace = true
	case inPlace:
		q.inPlace, s.sink = true, o.out.appendPieces(s.sink, at, n)
	case n == len(s.early):
		q.data, s.sink = s.early, appendPiece(s.sink, s.early)
	default:
		q.memory = sp.inbox.pool.get(n)
		q.data, s.sink = q.memory, appendPiece(s.sink, q.memory)
	}
	sp.inbox.mu.Unlock()
	s.from, o.remote.in = p, append(o.remote.in, q)
	if o.Kind != Exchange && !s.open {
		sp.inbox.openStream(s)
	}
}

// read implements Blocks.Read for an attachment that is pushed.
func (s *inStream) read(listed bool, offset int, dst []byte) {
	if listed {
		s.sink = appendPiece(s.sink, dst)
	} else if offset+len(dst) <= len(s.early)-s.data {
		copy(dst, s.early[s.data+offset:])
	}
}

// openAttachments opens the streams of an exchange, after its fetch callback has given their rows a place.
func (sp *stagingPath) openAttachments(o *Op) error {
	for _, q := range o.remote.in {
		s := q.stream
		if n := bytesIn(nil, s.sink); n > s.length {
			return fmt.Errorf("operation %d: rank %d has sent %d bytes of rows, but its index describes %d", o.Seq, s.from.Slot, s.length-s.data, n-s.data)
		}
		sp.inbox.openStream(s)
	}
	return nil
}

// receiveStreams sends the credits of the open streams, and notes which streams have ended.
func (sp *stagingPath) receiveStreams(o *Op) (moved bool) {
	x, before := &o.remote, len(o.remote.in)
	x.in = slices.DeleteFunc(x.in, func(q *part) bool {
		s := q.stream
		if !s.open {
			return false
		}
		if s.window < s.length && !s.credited {
			f := sp.outbox.frameOf(o, wire.KindData)
			f.Flags = flagReleased
			s.credited = !errors.Is(sp.outbox.send(s.from, f), device.ErrFull)
			if !s.credited {
				sp.waker.retryWithin(fullWait)
			}
		}
		sp.inbox.mu.Lock()
		defer sp.inbox.mu.Unlock()
		if o.Kind != Exchange || s.length > s.data { // otherwise the attached block may be read, and that read sets the flag
			q.reading = s.have < s.length
		}
		return s.have == s.length
	})
	return len(x.in) < before
}
