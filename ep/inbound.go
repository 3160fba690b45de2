package ep

import (
	"sync"

	"github.com/serry-project/serry/ep/internal/ranges"
	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/vec"
)

// inbound holds the rows that this rank's experts receive in one step, and their results. It belongs to the step, except for the
// descriptions of the rows, which the mutex describing guards.
type inbound struct {
	b       *Buffer
	path    rowPath
	form    *resultForm
	sources []source // by rank
	entries []entry  // the entries of all sources, in rank order
	pos     []int32  // the row of each entry
	moves   []ranges.Range
	firsts  []ranges.Range // scratch for fetch: the first row that each remote token goes to
	repeats []ranges.Range
	spans   []span
	next    []int32 // scratch, for each local expert: its next free row
	spanOf  []int32 // scratch, for each local expert: the index of its last span

	rows   int // the number of received rows, including padding
	count  int // the number of received rows, without padding
	counts []int32
	blocks []Block

	into    Destination // the caller's memory for the rows, if it has given any
	x, y    rowMemory
	table   table
	results *rowMemory // the memory that holds the results, which is x or y; set by StartCombine

	// The description of each row is made only if a caller asks for it, which several goroutines may do at once.
	describing sync.Mutex
	described  bool
	rowExp     []int32
	rowSrc     []int32
	rowTok     []int32
	rowChoice  []int32
	topK       []int32
	listed     []int32 // the rows whose description is currently not -1, so that blank needs to reset only those
}

// source describes the rows that one rank has sent.
type source struct {
	mem    []byte // the rank's rows, or on a GPU the reference to them; valid only during Take
	held   int    // number of rows in mem
	shared bool   // mem is the sender's whole batch in its shared memory, rather than a copy of the rows in its part
	remote bool   // the rows are in the memory of a sender on another host; they must be fetched, and mem is nil
	rows   int    // the number of received rows that come from this source
	lost   bool   // the rank has been lost since the Routing was made, and its rows keep their positions as padding
	relayed

	entries, moves, spans interval
	repeats               interval // for a remote source: the local copies that duplicate a token which goes to several of this rank's experts
}

type interval struct{ from, to int }

// empty discards the received rows. Their memory is kept until release, because the caller may still be reading it.
func (in *inbound) empty() {
	in.rows, in.count, in.described, in.table = 0, 0, false, table{}
	in.counts, in.blocks, in.entries = in.counts[:0], in.blocks[:0], in.entries[:0]
	clear(in.sources)
}

func (in *inbound) release() {
	in.empty()
	in.x.put()
	in.y.put()
	in.results, in.into = nil, Destination{}
}

// padLostRank adds padding for the entries that a lost rank sent in the reused step, so that the other rows keep their positions.
func (in *inbound) padLostRank(rank int, sent []entry) {
	from := len(in.entries)
	in.entries = append(in.entries, sent...)
	in.sources[rank] = source{lost: true, entries: interval{from, len(in.entries)}}
	for i, e := range sent {
		if in.b.cfg.Layout != PerRank || i == 0 || e.token != sent[i-1].token {
			in.count++
		}
	}
}

// arrange counts the rows of each local expert, and assigns each expert its block of rows.
func (in *inbound) arrange() *ErrOverflow {
	b := in.b
	in.counts = grow(in.counts, len(b.residents))
	clear(in.counts)
	for _, e := range in.entries {
		in.counts[b.local[e.exp]]++
	}
	if b.cfg.Layout == PerRank {
		in.rows = in.count
		return nil
	}
	in.blocks, in.next = grow(in.blocks, len(b.residents)), grow(in.next, len(b.residents))
	align, room, at := b.cfg.align(), b.cfg.blockRows(b.size), 0
	for i, e := range b.residents {
		n := int(in.counts[i])
		in.blocks[i], in.next[i] = Block{Expert: e, Offset: at, Count: n}, int32(at)
		switch {
		case b.cfg.Layout == Padded && n > room:
			return &ErrOverflow{Rows: n, Max: room}
		case b.cfg.Layout == Padded:
			at += room
		case align > 1:
			at = roundUp(at+n, align)
		default:
			at += n
		}
	}
	if at > maxEntries {
		return &ErrOverflow{Rows: at, Max: maxEntries}
	}
	in.rows = at
	return nil
}

// assignRows assigns a received row to every entry. For each source it also lists two things: the ranges that copy its tokens to those
// rows, and the spans in which it will find the results.
func (in *inbound) assignRows() {
	in.pos, in.moves, in.repeats, in.spans = grow(in.pos, len(in.entries)), in.moves[:0], in.repeats[:0], in.spans[:0]
	in.spanOf = grow(in.spanOf, len(in.counts))
	clear(in.spanOf)
	perRank, next := in.b.cfg.Layout == PerRank, int32(0)
	for r := range in.sources {
		src := &in.sources[r]
		src.moves.from, src.spans.from = len(in.moves), len(in.spans)
		if perRank && src.rows > 0 {
			in.spans = append(in.spans, span{first: uint32(next), count: uint32(src.rows)})
		}
		from, last, cursor := int32(-1), int64(-1), relay.Cursor{}
		for i := src.entries.from; i < src.entries.to; i++ {
			e := in.entries[i]
			again := int64(e.token) == last
			last = int64(e.token)
			switch {
			case src.tokens != nil:
				from = int32(cursor.Position(src.tokens, int(e.token)))
			case src.shared:
				from = int32(e.token)
			case !again:
				from++
			}
			switch {
			case !perRank:
				in.pos[i] = in.nextExpertRow(e, src.spans.from)
			case again:
				in.pos[i] = next - 1
				continue
			default:
				in.pos[i] = next
				next++
			}
			if !src.lost {
				in.moves = ranges.Append(in.moves, src.moves.from, from, in.pos[i])
			}
		}
		src.moves.to, src.spans.to = len(in.moves), len(in.spans)
	}
}

// nextExpertRow returns the next free row of an entry's expert. It adds that row to the spans of the entry's source, which start at index
// first.
func (in *inbound) nextExpertRow(e entry, first int) int32 {
	l := in.b.local[e.exp]
	row := in.next[l]
	in.next[l]++
	if int(in.spanOf[l]) <= first {
		in.spans = append(in.spans, span{expert: uint32(e.exp), first: uint32(row)})
		in.spanOf[l] = int32(len(in.spans))
	}
	in.spans[in.spanOf[l]-1].count++
	return row
}

// commit gives the rows of a tensor physical memory. In the layout Padded it skips the padding, which then takes no memory.
func (in *inbound) commit(m *rowMemory, offset, rowBytes int) error {
	if in.b.cfg.Layout != Padded {
		return m.commit(offset, in.rows*rowBytes)
	}
	for _, bl := range in.blocks {
		if err := m.commit(offset+bl.Offset*rowBytes, bl.Count*rowBytes); err != nil {
			return err
		}
	}
	return nil
}

// reserve reserves address space for the given number of received rows, unless the step already has it.
func (in *inbound) reserve(rows int) error {
	n := in.b.format.offset(nTensors, rows, tensorAlign)
	if n > 0 && n == len(in.x.data) {
		return nil
	}
	return in.path.alloc(&in.x, blocks.Received, n)
}

// allocate allocates the memory for the received rows.
func (in *inbound) allocate() error {
	f := &in.b.format
	if err := in.reserve(in.rows); err != nil {
		return err
	}
	for i, size := range f {
		if size == 0 {
			continue
		}
		if err := in.commit(&in.x, f.offset(i, in.rows, tensorAlign), size); err != nil {
			return err
		}
	}
	in.table.cut(f, in.x.data, in.rows, tensorAlign)
	return nil
}

// fetch starts the reads from the remote sources. Each token is read only once, into the first row that needs it. The other rows that need
// it are listed in repeats.
func (in *inbound) fetch() {
	f := &in.b.format
	for r := range in.sources {
		src := &in.sources[r]
		if !src.remote {
			continue
		}
		src.repeats.from = len(in.repeats)
		in.firsts, in.repeats = ranges.Distinct(in.firsts[:0], in.repeats, in.moves[src.moves.from:src.moves.to])
		src.repeats.to = len(in.repeats)
		for i, size := range f {
			if size == 0 {
				continue
			}
			tensor := f.offset(i, src.held, tensorAlign)
			for _, m := range in.firsts {
				in.b.mem.dispatch.Read(r, uint64(tensor+int(m.From)*size), in.table[i][int(m.To)*size:][:int(m.Count)*size])
			}
		}
	}
}

// gather copies the received rows that are not in their final positions yet.
func (in *inbound) gather() {
	f := &in.b.format
	for r := range in.sources {
		src := &in.sources[r]
		align := 1
		if src.shared {
			align = tensorAlign
		}
		for i, size := range f {
			switch {
			case size == 0 || src.rows == 0:
			case src.remote:
				ranges.Copy(in.table[i], in.table[i], size, in.repeats[src.repeats.from:src.repeats.to], in.count)
			case src.mem != nil:
				ranges.Copy(in.table[i], src.mem[f.offset(i, src.held, align):], size, in.moves[src.moves.from:src.moves.to], in.count)
			}
		}
		src.mem = nil
	}
}

// output returns the memory into which the experts write their results. The first call allocates it.
func (in *inbound) output() ([]byte, error) {
	if in.y.data != nil || in.rows == 0 {
		return in.y.data, nil
	}
	size := in.form.rowBytes()
	err := in.path.alloc(&in.y, blocks.Results, in.rows*size)
	if err == nil {
		err = in.commit(&in.y, 0, size)
	}
	if err != nil {
		in.y.put()
	}
	return in.y.data, err
}

// keep records y as the results. It copies y unless that is the step's own memory, which the caller has promised not to change.
func (in *inbound) keep(y []byte) error {
	if in.form.copied && in.y.data != nil { // the caller may write to that memory too, so it cannot take the copy
		callers := in.y
		defer callers.put()
		in.y = rowMemory{}
	}
	switch {
	case !in.form.copied && in.x.startsAt(y):
		in.results = &in.x
	case in.y.startsAt(y):
		in.results = &in.y
	default:
		return in.copyResults(y)
	}
	return nil
}

func (in *inbound) copyResults(y []byte) error {
	in.results = &in.y
	dst, err := in.output()
	if err != nil {
		return err
	}
	size := in.form.rowBytes()
	if in.rows == in.count {
		vec.Move(dst, y, len(y))
		return nil
	}
	for _, bl := range in.blocks {
		vec.Move(dst[bl.Offset*size:][:bl.Count*size], y[bl.Offset*size:][:bl.Count*size], in.count*size)
	}
	return nil
}

// describe computes the expert, source and token of each row. In the layout PerRank it computes each row's choices in place of one expert.
func (in *inbound) describe() {
	in.describing.Lock()
	defer in.describing.Unlock()
	if in.described {
		return
	}
	in.described = true
	perRank, topK := in.b.cfg.Layout == PerRank, in.b.cfg.TopK
	if perRank {
		in.rowSrc, in.rowTok = fillMinusOne(in.rowSrc, in.rows), fillMinusOne(in.rowTok, in.rows)
		in.topK, in.rowExp, in.rowChoice = fillMinusOne(in.topK, in.rows*topK), in.rowExp[:0], in.rowChoice[:0]
	} else {
		in.blank()
	}
	for r, src := range in.sources {
		for i := src.entries.from; i < src.entries.to && !src.lost; i++ {
			e, row := in.entries[i], int(in.pos[i])
			in.rowSrc[row], in.rowTok[row] = int32(r), int32(e.token)
			if perRank {
				in.topK[row*topK+int(e.k)] = in.b.local[e.exp]
			} else {
				in.rowExp[row], in.rowChoice[row] = int32(e.exp), int32(e.k)
			}
		}
	}
	weights := As[float32](in.table[tensorWeights])
	for i := range weights {
		if in.topK[i] < 0 {
			weights[i] = 0
		}
	}
}

// blank resets the description of all rows to -1, in any layout but PerRank. If the last step described few of the rows, as is usual
// in the layout Padded, it resets only those.
func (in *inbound) blank() {
	mostlyBlank := len(in.rowExp) == in.rows && len(in.listed) < in.rows/8
	for _, list := range [...]*[]int32{&in.rowSrc, &in.rowTok, &in.rowExp, &in.rowChoice} {
		if !mostlyBlank {
			*list = fillMinusOne(*list, in.rows)
			continue
		}
		for _, row := range in.listed {
			(*list)[row] = -1
		}
	}
	in.topK, in.listed = in.topK[:0], append(in.listed[:0], in.pos[:len(in.entries)]...)
}

// fillMinusOne returns s resized to n elements that are all -1.
func fillMinusOne(s []int32, n int) []int32 {
	s = grow(s, n)
	if n > 0 {
		s[0] = -1
	}
	for i := 1; i < n; i *= 2 { // doubling with copy is much faster than a loop over the many rows of the layout Padded
		copy(s[i:], s[:i])
	}
	return s
}
