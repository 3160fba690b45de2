package ep

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/compute/vec"
)

// sums adds up the results that come back for this rank's tokens. It belongs to the step.
//
// A rank that is evicted while summing may read rows that were already reused, and learns that only afterwards. A sum straight
// into target saves a copy, but leaves the output undefined after an eviction, as the collectives do.
//
// The rows of a rank, or of an expert, lie in the order of (token, k). One walk over the tokens therefore finds them all, by taking the
// next row from the right queue.
type sums struct {
	b    *Buffer
	out  *outbound
	form *resultForm

	byRank   [][]byte    // by rank: the result rows that have not been summed yet
	byExpert [][]byte    // by expert: the same, for results from the ranks in spanned
	spanned  route.Ranks // the ranks whose results are read from their own memory, where they lie expert by expert
	given    int         // the total number of rows in byExpert
	list     sumList     // the sum of each token
	owners   []int32

	// These are used if the results are added within each host first.
	hostList sumList        // the host sums that no relay has made
	byHost   rowMemory      // their rows
	cursors  []relay.Cursor // by host: the position among the rows that its relay has returned

	fetched  rowMemory // the rows that are read from other hosts, in the order of their ranks and spans
	filled   int       // the bytes of fetched that have been assigned to reads
	fetching bool      // true while read must start the remote reads; false once they are complete

	target []byte    // the caller's output, if the sums may be written to it directly
	staged rowMemory // holds the sums until Result, if they cannot go to target or to CombineOptions.Sums
	direct bool      // the sums were last written to target
}

// hostSumBytes returns the size of the host sums that this rank may have to make itself.
func (m *sums) hostSumBytes() int {
	if m.out.returning == nil {
		return 0
	}
	return m.out.crossings.MostOwnSums(m.out.tokens) * m.form.rowBytes()
}

func (m *sums) begin(fetching bool) {
	m.spanned, m.given, m.filled, m.fetching = route.Ranks{}, 0, 0, fetching
}

// end drops the references to the memory of peers, which is valid only during Take.
func (m *sums) end() {
	clear(m.byRank)
	if m.given != 0 {
		clear(m.byExpert)
	}
}

// read records where the result rows of one rank's part are, in host memory.
func (m *sums) read(r int, h header, part []byte) error {
	size, rows := m.form.rowBytes(), m.out.expected(r)
	if !h.shared() {
		m.byRank[r] = part[headerBytes:][:rows*size]
		return nil
	}
	offset, spans := getOffset(part[headerBytes:]), part[headerBytes+offsetBytes:]
	first := m.filled
	for i := range int(h.entries) {
		sp := getSpan(spans[i*spanBytes:])
		rows -= int(sp.count)
		if rows < 0 || int(sp.expert) >= m.b.cfg.Experts {
			return fmt.Errorf("span %d has %d rows of expert %d", i, sp.count, sp.expert)
		}
		mem, err := m.find(r, offset, uint64(sp.first)*uint64(size), uint64(sp.count)*uint64(size), m.filled-first)
		if err != nil {
			return err
		}
		if m.b.cfg.Layout == PerRank {
			m.byRank[r] = mem
			continue
		}
		m.byExpert = grow(m.byExpert, m.b.cfg.Experts)
		m.byExpert[sp.expert], m.given = mem, m.given+int(sp.count)
		m.spanned.Add(r)
	}
	return nil
}

// find returns the n bytes at offset skip of the results that rank r lets this rank read. before is the size of r's earlier spans.
func (m *sums) find(r int, offset, skip, n uint64, before int) ([]byte, error) {
	mem := m.b.mem.combine
	if !onAnotherHost(mem, r) {
		return sharedRows(mem, r, offset, skip, n)
	}
	room := m.fetched.data[m.filled:]
	if n > uint64(len(room)) || !mem.Attached(r, skip, n) {
		return nil, fmt.Errorf("its rows at %d+%d lie outside of its results", skip, n)
	}
	m.filled += int(n)
	if buffered := mem.Buffered(r, before, int(n)); buffered != nil { // sum the rows where they arrive
		room = buffered
	}
	if m.fetching {
		mem.Read(r, skip, room[:n])
	}
	return room[:n:n], nil
}

// listTerms locates all rows before any sum is written, so that an invalid part leaves the output unchanged.
func (m *sums) listTerms() error {
	o, c := m.out, &m.b.cfg
	m.list.reset()
	m.hostList.reset()
	if o.returning != nil {
		m.cursors = grow(m.cursors, o.returning.Count())
		clear(m.cursors)
	}
	weights := o.effectiveWeights()
	for t := range o.tokens {
		for _, bias := range m.form.bias {
			if size := m.form.rowBytes(); len(bias) > 0 {
				m.list.add(vec.Term{Row: bias[t*size:][:size], Weight: 1})
			}
		}
		var err error
		switch {
		case c.Layout == PerRank:
			err = m.partialSums(t)
			m.list.endSum()
		case m.form.unsummed > 0:
			for i := t * c.TopK; i < (t+1)*c.TopK && err == nil; i++ {
				err = m.expertRow(i, 1)
				m.list.endSum()
			}
		default:
			for i := t * c.TopK; i < (t+1)*c.TopK && err == nil; i++ {
				err = m.expertRow(i, weights[i])
			}
			m.list.endSum()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// expertRow adds the result of an entry to the current sum, if it has one. The entries must come in ascending order.
func (m *sums) expertRow(entry int, weight float32) error {
	o := m.out
	owner := int(o.plan.Owner[entry])
	if owner < 0 {
		return nil
	}
	queue := &m.byRank[owner]
	if m.spanned.Has(owner) {
		queue = &m.byExpert[o.experts[entry]]
		m.given--
	}
	err := m.take(&m.list, queue, owner, weight)
	if err == nil && o.skipped(entry) { // a skipped row must be left out, not given the weight 0, because it might contain a NaN
		m.list.terms = m.list.terms[:len(m.list.terms)-1]
	}
	return err
}

// partialSums lists a token's rows in the order of ranks. The ranks have applied the weights already.
func (m *sums) partialSums(token int) error {
	o := m.out
	factor := float32(1)
	if m.b.cfg.Renormalise && o.plan.Missing > 0 {
		if live := o.liveWeight(token); live != 0 && live != o.dispatched[token] { // a rank was lost after dispatch
			factor = o.dispatched[token] / live
		}
	}
	m.owners = append(m.owners[:0], o.plan.Owner[token*o.plan.TopK:][:o.plan.TopK]...)
	m.owners = slices.DeleteFunc(m.owners, func(owner int32) bool { return owner < 0 })
	if o.returning != nil {
		o.returning.SortByHost(m.owners)
		return m.hostSums(token, slices.Compact(m.owners), factor)
	}
	slices.Sort(m.owners)
	for _, owner := range slices.Compact(m.owners) {
		if err := m.take(&m.list, &m.byRank[owner], int(owner), factor); err != nil {
			return err
		}
	}
	return nil
}

// hostSums lists one row for each host of a token's ranks, which are sorted by host. That row is the rounded sum of the host's results. It
// has the same bits whether the host's relay has made it or this rank.
func (m *sums) hostSums(token int, ranks []int32, factor float32) (err error) {
	hosts, size := m.out.returning, m.form.rowBytes()
	for len(ranks) > 0 && err == nil {
		first, n := int(ranks[0]), 1
		host := hosts.Of(first)
		for n < len(ranks) && hosts.Of(int(ranks[n])) == host {
			n++
		}
		switch c := m.out.summedAt(first); {
		case c != nil:
			via := hosts.Relay(m.b.rank, host)
			rows := m.byRank[via][min(m.cursors[host].Position(c.Tokens, token)*size, len(m.byRank[via])):]
			err = m.take(&m.list, &rows, via, factor)
		case n == 1: // the sum of one row is that row
			err = m.take(&m.list, &m.byRank[first], first, factor)
		default:
			m.list.add(vec.Term{Row: m.byHost.data[len(m.hostList.ends)*size:][:size], Weight: factor})
			for _, rank := range ranks[:n] {
				err = cmp.Or(err, m.take(&m.hostList, &m.byRank[rank], int(rank), 1))
			}
			m.hostList.endSum()
		}
		ranks = ranks[n:]
	}
	return err
}

// take moves the next row of a queue into the current sum of a list.
func (m *sums) take(list *sumList, queue *[]byte, owner int, weight float32) error {
	size := m.form.rowBytes()
	if len(*queue) < size {
		m.given = -1
		return &ErrCorrupt{Rank: owner, Why: "its spans lack a row that was sent to it"}
	}
	list.add(vec.Term{Row: (*queue)[:size], Weight: weight})
	*queue = (*queue)[size:]
	if len(*queue) == 0 {
		*queue = nil
	}
	return nil
}
