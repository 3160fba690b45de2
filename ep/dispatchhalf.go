package ep

import (
	"fmt"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

// dispatchHalf is the Exchange of a step's dispatch: it sizes and writes this rank's parts, and reads those of the other ranks. After a loss
// it is planned again, so nothing in it may outlast an attempt.
type dispatchHalf struct {
	stepHalf
	fetched bool // fetchRows has laid out the received rows
	relay   dispatchRelay
	place   stepPlace
}

func (d *dispatchHalf) bind(s *stepState) {
	d.step = s
	d.relay.bind(s)
	d.Exchange = Exchange{Sizes: make([]int, s.b.size), Fill: d.fill, Take: d.take, Digest: digestDispatch}
	d.fetch, d.replan = d.fetchRows, d.planAgain
	d.place.step, d.place.review = s, d.place.compare
	d.completed = func() {
		d.place.completed()
		s.combineIfFailed()
	}
}

// endAttempt drops every reference to the parts of an attempt, and to the memory that peers have lent in it.
func (d *dispatchHalf) endAttempt() {
	d.fetched = false
	d.relay.block.put()
	clear(d.relay.locations)
	for r := range d.step.in.sources {
		d.step.in.sources[r].mem = nil
	}
}

// planAgain implements queuedExchange.replan.
func (d *dispatchHalf) planAgain(active route.Ranks, version uint64, cause error) bool {
	s := d.step
	if d.fetched { // a loss has cancelled the earlier attempt, so the errors found in its parts no longer count
		d.endAttempt()
		s.resetTake()
	}
	if cause != nil && !s.poisonIfOutOfMemory(cause) {
		return false
	}
	if version != s.version || s.localErr != nil {
		d.plan(active, version)
	}
	return true
}

// plan routes the batch over a set of ranks and sizes the parts for them.
func (d *dispatchHalf) plan(active route.Ranks, version uint64) {
	s := d.step
	b := s.b
	b.updateTable(active, version)
	s.active, s.comb.survivors = active, active
	s.version, d.Version = version, version
	if s.unroutable {
		s.localErr, s.unroutable = nil, false
	}
	if s.localErr == nil {
		if reason, x, y, err := s.out.route(); err != nil {
			s.setLocalErr(err, reason, x, y)
		} else if total := d.inlineBytes(); total > b.limits.stagingBytes {
			s.setLocalErr(&ErrTooManyTokens{Tokens: s.out.tokens, Bytes: total, Slot: b.limits.stagingBytes},
				ReasonTooManyTokens, uint32(s.out.tokens), uint32(b.cfg.MaxTokens))
		}
		s.unroutable = s.localErr != nil
	}
	d.inPlace = route.Ranks{}
	d.chooseRelays()
	if s.localErr == nil {
		s.rows.sizeTokens(d.Sizes)
	}
	for r := range d.Sizes {
		switch {
		case !active.Has(r):
			d.Sizes[r] = 0
		case s.localErr != nil:
			d.Sizes[r] = s.poisonBytes()
		default:
			d.Sizes[r] += d.relay.trailerBytes(r)
		}
	}
}

// chooseRelays decides to which hosts this rank's tokens cross only once.
func (d *dispatchHalf) chooseRelays() {
	s, t := d.step, &d.step.b.topology
	t.update(s.b.mem.dispatch, s.b.rank, s.version)
	s.hosts, s.out.returning = t.hosts, nil
	s.out.crossings.Reset()
	if t.hosts != nil && s.localErr == nil {
		s.out.crossings.Decide(t.hosts, s.b.rank, &s.out.plan, &t.able, (*relayCosts)(s.b))
	}
	if t.sumsByHost(&s.b.cfg) {
		s.out.returning = t.hosts
	}
}

// inlineBytes returns the total size of the dispatch parts if all rows were copied into them. A batch must fit in the staging
// buffer in that form, so that the limit does not depend on the transport.
func (d *dispatchHalf) inlineBytes() (n int) {
	s := d.step
	for r := s.active.Next(0); r >= 0; r = s.active.Next(r + 1) {
		n += dispatchPart(s.out.plan.Count(r), s.out.plan.TokenCount(r), s.b.tokenBytes)
	}
	return n
}

// fill writes the part for rank r.
func (d *dispatchHalf) fill(r int, dst []byte) {
	s := d.step
	faultpoint.Hit(faultpoint.EPDispatchEncode)
	d.announceFetch(s.b.mem.dispatch)
	if mem := s.b.mem.dispatch; mem != nil && r == s.b.rank {
		mem.Claim(&d.place.claim, d.place.review)
	}
	h := d.header(halfDispatch)
	if s.localErr != nil {
		s.putPoison(&h, dst)
		return
	}
	h.entries, h.rows = uint32(s.out.plan.Count(r)), uint32(s.out.plan.TokenCount(r))
	h.detail = s.origin
	if s.out.reused != nil {
		h.flags, h.detail = h.flags|flagReuses, s.out.reused.origin
	}
	dst = d.relay.putTrailer(r, &h, dst)
	s.out.putEntries(dst[headerBytes:], r)
	h.flags |= s.rows.putTokens(r, dst[headerBytes+int(h.entries)*entryBytes:])
	h.put(dst)
}

// fetchRows runs before take if rows have to be read from other hosts or GPUs.
func (d *dispatchHalf) fetchRows(parts [][]byte) {
	d.fetched = true
	d.step.rows.fetchTokens(parts)
}

func (d *dispatchHalf) take(parts [][]byte) { d.step.rows.takeTokens(parts) }

// layOut reads the headers and indexes of all ranks, and gives every row its position. A part has inPart bytes of each
// token that it carries. find checks where the rows of a source are, and allocate gives the received rows their memory.
func (d *dispatchHalf) layOut(parts [][]byte, inPart int, find func(r int, src *source) error, allocate func() error) {
	s := d.step
	s.in.empty()
	s.resetTake()
	d.relay.begin()
	d.read(d.trimParts(parts), inPart)
	if m := d.place.mismatch; m != nil && (m.Field == "Layer" || s.agreedErr == nil) {
		s.agreedErr = m
	}
	for r := s.active.Next(0); r >= 0 && !s.poisoned(); r = s.active.Next(r + 1) {
		if err := find(r, &s.in.sources[r]); err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
		}
	}
	if !s.poisoned() {
		if e := s.in.arrange(); e != nil {
			s.setTakeErr(e, d.overflowReason(), uint32(e.Rows), uint32(e.Max))
		}
	}
	if !s.poisoned() {
		s.in.assignRows()
		if err := allocate(); err != nil {
			s.setTakeErr(err, ReasonMemory, 0, 0)
		}
	}
	if s.poisoned() {
		s.in.empty()
	}
}

// read validates all parts and reads their indexes into s.in. A mismatch or poison in a header sets agreedErr, since all
// receivers see the same headers. Any other problem sets localErr.
func (d *dispatchHalf) read(parts [][]byte, inPart int) {
	s := d.step
	b := s.b
	var want header
	var routings routingCheck
	first := true
	for r, part := range parts {
		if !s.active.Has(r) {
			if s.localErr == nil && s.out.reused != nil {
				s.in.padLostRank(r, s.out.reused.sentBy(r))
			}
			continue
		}
		var h header
		if err := h.parse(part, &d.raw); err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
			continue
		}
		if first {
			want, first = h, false
			want.version, want.half = s.version, halfDispatch
			s.origin = h.detail
		}
		// A rank with invalid input may not know the step's shape, so its configuration is not compared with the others'.
		if v := routings.add(r, &h); v != nil {
			s.agreedErr = v
		} else if v := compare(r, &h, &want); v != nil && h.reason != ReasonInput {
			s.agreedErr = v
		} else if h.poisoned() {
			s.agreedErr = h.poisonOf(r, part)
		}
		if s.agreedErr != nil {
			return
		}
		b.topology.noteHeader(r, &h)
		b.mem.noteReader(r, &h)
		if s.localErr != nil {
			continue
		}
		if err := d.readSource(r, &h, part, inPart); err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
		}
	}
	if n := s.in.count; n > b.maxRows {
		s.setTakeErr(&ErrOverflow{Rows: n, Max: b.maxRows}, d.overflowReason(), uint32(n), uint32(b.maxRows))
	}
}

// routingCheck detects ranks that reuse the Routings of different steps. They would not receive the rows that they expect.
type routingCheck struct {
	seen bool
	want uint64
}

// add compares the Routing in the header of rank r with those of the headers that were added before. A rank without tokens needs no
// Routing.
func (c *routingCheck) add(r int, h *header) error {
	if h.poisoned() || h.half != halfDispatch || !h.reuses() && h.tokens == 0 {
		return nil
	}
	var origin uint64 // identifies the step from which the rank's Routing comes; 0 if it has none
	if h.reuses() {
		origin = uint64(h.detail) + 1
	}
	if !c.seen {
		c.seen, c.want = true, origin
	} else if origin != c.want {
		return &ErrMismatch{Rank: r, Field: "Routing", Theirs: origin, Want: c.want}
	}
	return nil
}

// readSource reads the index of one rank's part.
func (d *dispatchHalf) readSource(r int, h *header, part []byte, inPart int) (err error) {
	s := d.step
	b, in := s.b, &s.in
	if int(h.topK) != b.cfg.TopK {
		return fmt.Errorf("top %d, want %d", h.topK, b.cfg.TopK)
	}
	if h.onGPU() != b.cfg.GPU {
		return errMemoryKind
	}
	var via relayed
	part, err = d.relay.readTrailer(r, h, part, &via)
	if err != nil {
		return err
	}
	if err := h.fits(part, inPart); err != nil {
		return err
	}
	from, n := len(in.entries), int(h.entries)
	src := source{mem: part[headerBytes+n*entryBytes:], held: h.held(), shared: h.shared(), rows: n, entries: interval{from, from + n}, relayed: via}
	if b.cfg.Layout == PerRank {
		src.rows = int(h.rows)
	}
	if cap(in.entries) < from+n {
		in.entries = append(make([]entry, 0, (from+n)*5/4), in.entries...)
	}
	in.entries = in.entries[:from+n]
	in.sources[r], in.count = src, in.count+src.rows
	if err := h.parseEntries(part, b.local, in.entries[from:]); err != nil || src.tokens == nil {
		return err
	}
	for _, e := range in.entries[from:] {
		if !src.tokens.Has(int(e.token)) {
			return fmt.Errorf("its token %d is for this rank, but is not relayed", e.token)
		}
	}
	return nil
}

// compare returns an *ErrMismatch for the first field in which the header of rank r differs from want, or nil.
func compare(r int, h, want *header) error {
	for _, f := range [...]struct {
		name         string
		theirs, want uint64
	}{
		{"half", uint64(h.half), uint64(want.half)},
		{"Experts", uint64(h.experts), uint64(want.experts)},
		{"TopK", uint64(h.topK), uint64(want.topK)},
		{"Hidden", uint64(h.hidden), uint64(want.hidden)},
		{"DType", uint64(h.dtype), uint64(want.dtype)},
		{"Config", h.config, want.config},
		{"Placement", h.placement, want.placement},
		{"version", h.version, want.version},
	} {
		if f.theirs != f.want {
			return &ErrMismatch{Rank: r, Field: f.name, Theirs: f.theirs, Want: f.want}
		}
	}
	return nil
}
