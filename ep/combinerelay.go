package ep

import (
	"fmt"

	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/internal/compute/vec"
)

// combineRelay adds up this host's results for the remote sources that have used a relay, so that one row returns for each token.
//
// Each rank tells a source's relay where its results are, and to which of the source's tokens they belong. The relays are chosen among the
// survivors for each attempt, and need nothing from the dispatch that the host's other ranks lack. A relay's death therefore loses only its
// own results.
type combineRelay struct {
	step     *stepState
	hosts    *relay.Hosts // the survivors; nil if this rank has no part in host sums
	via      []int        // by source: its relay on this host, or -1 if its results return directly
	trailers []int        // by rank: the size of the trailer in this rank's part for it
	sums     rowMemory    // the sums for this rank's sources, source after source

	mates []mateResults // scratch, for each rank of this host
	terms sumList
}

// mateResults is the rest of one rank's trailer, and of its results for one source.
type mateResults struct {
	trailer []byte
	tokens  relay.Set // among the rows that the source has relayed
	rows    []byte
}

func (x *combineRelay) bind(s *stepState) {
	x.step, x.via, x.trailers = s, make([]int, s.b.size), make([]int, s.b.size)
}

func (x *combineRelay) reset() {
	x.hosts = nil
	x.sums.put()
}

// plan chooses the relays among the survivors, and returns how many rows this rank must sum. ok is false if it
// has no part in host sums.
func (x *combineRelay) plan() (rows int, ok bool) {
	s := x.step
	x.hosts = nil
	if s.poisoned() || s.out.returning == nil || !s.disp.relay.used {
		return 0, false
	}
	x.hosts = s.out.returning
	clear(x.trailers)
	for r := range x.via {
		src := &s.in.sources[r]
		x.via[r] = -1
		if src.tokens == nil || !s.comb.survivors.Has(r) {
			continue
		}
		x.via[r] = x.hosts.Relay(r, x.hosts.Of(s.b.rank))
		x.trailers[x.via[r]] += resultsBytes(src.held)
		if x.via[r] == s.b.rank {
			rows += src.held
		}
	}
	return rows, true
}

// summed reports whether the results for a source go through a relay.
func (x *combineRelay) summed(source int) bool { return x.hosts != nil && x.via[source] >= 0 }

// serves reports whether this rank is the relay of a source.
func (x *combineRelay) serves(source int) bool {
	return x.hosts != nil && x.via[source] == x.step.b.rank
}

// trailerBytes returns the size of the trailer that each rank of this host sends to rank r.
func (x *combineRelay) trailerBytes(r int) int {
	if x.hosts == nil {
		return 0
	}
	return x.trailers[r]
}

// putTrailer describes this rank's results to the relay r, and returns the part without that trailer. offer
// writes the location of the results for one source.
func (x *combineRelay) putTrailer(r int, part []byte, offer func(source int, location []byte)) []byte {
	s, at := x.step, len(part)-x.trailerBytes(r)
	trailer := part[at:]
	clear(trailer)
	for source := 0; len(trailer) > 0; source++ {
		if x.via[source] != r {
			continue
		}
		src := &s.in.sources[source]
		if src.rows > 0 {
			offer(source, trailer)
		}
		for _, m := range s.in.moves[src.moves.from:src.moves.to] {
			for row := m.From; row < m.From+m.Count; row++ {
				relay.Set(trailer[locationBytes:]).Add(int(row))
			}
		}
		trailer = trailer[resultsBytes(src.held):]
	}
	return part[:at]
}

// withoutTrailer returns the part of rank r without the trailer that it has for this rank.
func (x *combineRelay) withoutTrailer(r int, part []byte) []byte {
	if !x.step.comb.sameHost(r) {
		return part
	}
	return part[:max(len(part)-x.trailerBytes(x.step.b.rank), 0)]
}

// sumsFor begins the part for a source whose results are summed. Only its relay sends rows, and only when add has computed
// them. On that rank, it returns their place in x.sums.
func (x *combineRelay) sumsFor(source int, h *header, dst []byte, add func(parts [][]byte) (bool, error)) (sums span, ok bool) {
	s := x.step
	h.entries, h.rows = 0, 0
	clear(dst)
	if !x.serves(source) {
		return sums, false
	}
	for r := range source {
		if x.serves(r) {
			sums.first += uint32(s.in.sources[r].held)
		}
	}
	sums.count = uint32(s.in.sources[source].held)
	h.rows = sums.count
	s.b.mem.combine.BeforeSend(add)
	return sums, true
}

// readTrailers finds the trailer of each rank of this host. valid is false if a header makes the step fail. All ranks see that header too,
// so none will use the sums.
func (x *combineRelay) readTrailers(parts [][]byte) (valid bool, err error) {
	s, n := x.step, x.trailers[x.step.b.rank]
	x.mates = x.mates[:0]
	for _, r := range x.hosts.Members(x.hosts.Of(s.b.rank)) {
		var h header
		if err := h.parse(parts[r], &s.comb.raw); err != nil {
			return false, &ErrCorrupt{Rank: r, Why: err.Error()}
		}
		if h.poisoned() || !s.form.describes(&h) {
			return false, nil
		}
		if h.half != halfCombine || h.version != s.version || len(parts[r]) < headerBytes+n {
			return false, &ErrCorrupt{Rank: r, Why: fmt.Sprintf("its part of %d bytes does not describe its results to their relay", len(parts[r]))}
		}
		x.mates = append(x.mates, mateResults{trailer: parts[r][len(parts[r])-n:]})
	}
	return true, nil
}

// listTerms lists the results that make up each sum, in the order of their ranks. It reports whether there are sums to compute.
// find returns the n bytes of results that rank r has for a source.
func (x *combineRelay) listTerms(parts [][]byte, find func(r, source int, location []byte, n int) ([]byte, error)) (listed bool, err error) {
	defer func() { clear(x.mates) }()
	if valid, err := x.readTrailers(parts); !valid {
		return false, err
	}
	s, size := x.step, x.step.form.rowBytes()
	ranks := x.hosts.Members(x.hosts.Of(s.b.rank))
	x.terms.reset()
	for source := range x.via {
		if !x.serves(source) {
			continue
		}
		n := s.in.sources[source].held
		for i := range x.mates {
			m := &x.mates[i]
			m.tokens = m.trailer[locationBytes:resultsBytes(n)]
			m.rows, err = find(ranks[i], source, m.trailer[:locationBytes], m.tokens.Len()*size)
			if err != nil {
				return false, &ErrCorrupt{Rank: ranks[i], Why: err.Error()}
			}
			m.trailer = m.trailer[resultsBytes(n):]
		}
		for row := range n {
			for i := range x.mates {
				if m := &x.mates[i]; m.tokens.Has(row) && len(m.rows) >= size { // the set is in shared memory, and changes if its owner gives up
					x.terms.add(vec.Term{Row: m.rows[:size], Weight: 1})
					m.rows = m.rows[size:]
				}
			}
			x.terms.endSum()
		}
	}
	return true, nil
}
