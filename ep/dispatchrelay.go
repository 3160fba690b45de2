package ep

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/blocks"
)

// dispatchRelay passes the tokens of remote sources on to the ranks of this host, and finds the tokens that the host's other relays pass on.
//
// A relay reads the tokens of all its sources into one block, source after source. Every rank of the host gets the same lists of tokens, so
// it can compute that layout. Only the block's location is unknown until the relay has read its parts. The relay then writes it into the
// parts that it has published for its own host. Their readers look there only after the relay has announced that its reads are complete.
type dispatchRelay struct {
	step      *stepState
	block     rowMemory
	locations [][]byte            // by rank: the location in its part for this rank, or nil; valid within the attempt
	sizes     []int               // by rank: the size of its block
	sets      []byte              // the memory of source.tokens
	location  [locationBytes]byte // scratch
	used      bool                // some source uses a relay on this host
}

func (x *dispatchRelay) bind(s *stepState) {
	n := s.b.size
	x.step, x.locations, x.sizes = s, make([][]byte, n), make([]int, n)
}

// relayed describes how the tokens of a source reach this host. It is the zero value if they come directly.
type relayed struct {
	tokens relay.Set // the tokens that the relay holds, among those of the source's batch
	batch  int       // the number of tokens in that batch
	direct int       // the number of rows that the host's ranks get from the source together
	via    int       // the relay
	at     int       // the offset of the tokens in its block
}

// relayOf returns this rank's relay on the host of rank r.
func (x *dispatchRelay) relayOf(r int) int {
	s := x.step
	return s.hosts.Relay(s.b.rank, s.hosts.Of(r))
}

// trailerBytes returns the size of what follows the rows in this rank's part for rank r.
func (x *dispatchRelay) trailerBytes(r int) int {
	switch s := x.step; {
	case s.out.crossings.To(r) != nil:
		return crossingBytes(s.out.tokens)
	case s.b.topology.relays && s.disp.sameHost(r):
		return locationBytes
	}
	return 0
}

// putTrailer writes the trailer of the part for rank r, and returns the part without it.
func (x *dispatchRelay) putTrailer(r int, h *header, part []byte) []byte {
	at := len(part) - x.trailerBytes(r)
	trailer := part[at:]
	clear(trailer)
	if c := x.step.out.crossings.To(r); c != nil {
		h.flags |= flagShared | flagRelayed
		binary.LittleEndian.PutUint32(trailer, uint32(c.Direct))
		copy(trailer[partAlign:], c.Tokens)
	} else if len(trailer) > 0 {
		putFailure(trailer, ReasonCorrupt, 0, 0)
	}
	return part[:at]
}

// send offers the tokens for the host of rank r, if r is this rank's relay there. dst is the rest of the part.
func (x *dispatchRelay) send(r int, dst []byte) {
	s := x.step
	clear(dst)
	if x.relayOf(r) != r {
		return
	}
	mem, tokens := s.b.mem.dispatch, s.out.crossings.To(r).Tokens
	lend(mem, r, &s.out.mem, dst)
	for i, size := range s.b.format {
		for first, end := tokens.Run(0); first < end && size > 0; first, end = tokens.Run(end) {
			mem.Send(r, s.out.rows[i][first*size:end*size])
		}
	}
}

// begin starts to read the parts of an attempt.
func (x *dispatchRelay) begin() {
	x.sets, x.used = x.sets[:0], false
	clear(x.locations)
	clear(x.sizes)
}

// readTrailer reads the trailer of rank r's part into src, and returns the part without it.
func (x *dispatchRelay) readTrailer(r int, h *header, part []byte, src *relayed) ([]byte, error) {
	s, n := x.step, 0
	switch {
	case h.flags&flagRelayed != 0:
		n = crossingBytes(int(h.tokens))
	case h.flags&flagRelays != 0 && s.disp.sameHost(r):
		n = locationBytes
	default:
		return part, nil
	}
	if len(part) < headerBytes+n {
		return nil, fmt.Errorf("%d bytes leave no room for a trailer of %d", len(part), n)
	}
	part, trailer := part[:len(part)-n], part[len(part)-n:]
	if h.flags&flagRelayed == 0 {
		x.locations[r] = trailer
		return part, nil
	}
	if s.hosts == nil || s.disp.sameHost(r) || !h.shared() {
		return nil, errors.New("it uses a relay, but is not on another host")
	}
	x.sets = append(x.sets, trailer[partAlign:]...)
	tokens := relay.Set(x.sets[len(x.sets)-n+partAlign:])
	if first, end := tokens.Run(int(h.tokens)); first < end {
		return nil, fmt.Errorf("it relays token %d of %d", first, h.tokens)
	}
	via := s.hosts.Relay(r, s.hosts.Of(s.b.rank))
	*src = relayed{tokens: tokens, batch: int(h.tokens), direct: int(binary.LittleEndian.Uint32(trailer)), via: via, at: x.sizes[via]}
	h.relayed = tokens.Len()
	x.sizes[via] += s.b.relayedBytes(h.relayed)
	x.used = true
	return part, nil
}

// relayedBytes returns the room that so many tokens of one source take in a relay's block.
func (b *Buffer) relayedBytes(tokens int) int {
	if b.cfg.GPU {
		return tokens * b.format.packed()
	}
	return b.format.offset(nTensors, tokens, tensorAlign)
}

// fetch starts to read the tokens for which this rank is the relay, and tells the host's ranks where they will be. If this rank has failed
// the step, it tells them the reason instead.
func (x *dispatchRelay) fetch(read func(location []byte) error) {
	s := x.step
	location := x.location[:]
	clear(location)
	putFailure(location, ReasonCorrupt, 0, 0)
	if !s.poisoned() && x.sizes[s.b.rank] > 0 {
		faultpoint.Hit(faultpoint.PullMid)
		putFailure(location, ReasonNone, 0, 0)
		if err := read(location); err != nil {
			s.setTakeErr(err, ReasonMemory, 0, 0)
			s.in.empty()
		}
	}
	if s.localErr != nil {
		putFailure(location, s.reason, s.detailA, s.detailB)
	}
	x.announce(location)
}

// announce writes a location into the parts that this attempt has published for the ranks of this host.
// A part's own header tells whether it has room for one.
func (x *dispatchRelay) announce(location []byte) {
	s := x.step
	if s.hosts == nil || !x.used && !s.poisoned() { // a failed rank does not know who uses it as a relay
		return
	}
	for _, r := range s.hosts.Members(s.hosts.Of(s.b.rank)) {
		var h header
		part := s.b.mem.dispatch.OwnPart(r)
		err := h.parse(part, &s.disp.raw)
		if err == nil && !h.poisoned() && h.flags&flagRelays != 0 {
			copy(part[len(part)-locationBytes:], location)
		}
	}
}

// read allocates the block, starts the reads into it, and writes its location.
func (x *dispatchRelay) read(location []byte) error {
	s, f, mem := x.step, &x.step.b.format, x.step.b.mem.dispatch
	if err := x.block.alloc(mem, blocks.Relayed, x.sizes[s.b.rank]); err != nil {
		return err
	}
	lend(mem, s.b.rank, &x.block, location)
	for r := range s.in.sources {
		src := &s.in.sources[r]
		if src.tokens == nil || src.via != s.b.rank {
			continue
		}
		for i, size := range f {
			from, dst := f.offset(i, src.batch, tensorAlign), x.block.data[src.at+f.offset(i, src.held, tensorAlign):]
			for first, end := src.tokens.Run(0); first < end && size > 0; first, end = src.tokens.Run(end) {
				n := (end - first) * size
				mem.Read(r, uint64(from+first*size), dst[:n])
				dst = dst[n:]
			}
		}
	}
	return nil
}

// locate returns the location of a relay's block. If the relay has no block, it fails the step and returns nil.
func (x *dispatchRelay) locate(via int) []byte {
	s, location := x.step, x.locations[via]
	if location == nil {
		x.reject(via, errors.New("it is a relay, but has not said where its rows are"))
	} else if reason, a, b := getFailure(location); reason != ReasonNone {
		s.setTakeErr(&errRelay{rank: via}, reason, a, b)
	}
	if s.poisoned() {
		s.in.empty()
		return nil
	}
	return location
}

// findRows points the relayed sources at their tokens in the relays' shared memory. The exchange must be decided.
func (x *dispatchRelay) findRows() {
	s := x.step
	for r := 0; x.used && r < len(s.in.sources); r++ {
		src := &s.in.sources[r]
		if src.tokens == nil || src.rows == 0 {
			continue
		}
		location := x.locate(src.via)
		if location == nil {
			return
		}
		var err error
		src.mem, err = sharedRows(s.b.mem.dispatch, src.via, getOffset(location), uint64(src.at), uint64(s.b.relayedBytes(src.held)))
		if err != nil {
			x.reject(src.via, err)
		}
	}
}

// reject fails the step because the location of a relay's block is invalid.
func (x *dispatchRelay) reject(via int, err error) {
	x.step.setTakeErr(&ErrCorrupt{Rank: via, Why: err.Error()}, ReasonCorrupt, 0, 0)
	x.step.in.empty()
}

// errRelay reports that a relay has failed the step, and so has not passed this rank's tokens on. The relay is then the rank to blame.
type errRelay struct{ rank int }

func (e *errRelay) Error() string {
	return fmt.Sprintf("ep: rank %d has not relayed this rank's tokens", e.rank)
}
