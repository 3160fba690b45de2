package kernels

import (
	"fmt"
	"math"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/vec"
)

// MaxColumns is the largest number of tensors that one launch moves.
const MaxColumns = 10

// These mirror the constants in rows.cu.
const (
	maxCopies    = 2
	warp         = 32
	pieceLoads   = 4
	castElements = 2 * 8 * warp // in a piece of the cast
)

// rowThreads is the size of a thread block in the kernels of this file. It is small, so that a few rows use many multiprocessors.
const rowThreads = 128

// Side locates the rows of a tensor: row i starts at Address + i*Stride. With an Address of 0 and a Stride of 1, i is the row's address.
type Side struct{ Address, Stride uint64 }

// Column is one tensor whose rows are moved. Its layout must match Column in rows.cu.
type Column struct {
	Src, Dst Side
	Bytes    uint64 // the size of a row
	// If BlockRows is not 0, Dst is a sequence of column-major blocks of BlockRows rows each, with 4-byte elements.
	BlockRows uint64
}

// Moves lists the rows to move, each with one or several destinations. The zero value is empty.
type Moves struct {
	from, to []uint64
	ends     []uint32
}

// Reset empties the list and keeps its memory.
func (m *Moves) Reset() { m.from, m.to, m.ends = m.from[:0], m.to[:0], m.ends[:0] }

// Add appends the move of one row. A row that is added several times in succession is read once.
func (m *Moves) Add(from, to uint64) {
	if n := len(m.from); n == 0 || m.from[n-1] != from {
		m.from, m.ends = append(m.from, from), append(m.ends, 0)
	}
	m.to = append(m.to, to)
	m.ends[len(m.ends)-1] = uint32(len(m.to))
}

// Cast makes CopyRows apply vec.QuantizeFP8 to its first column. The second column is then the destination of the scales.
type Cast struct {
	From       dtype.DType // the type of the source, or 0 for no cast
	Hidden     int
	PowerOfTwo bool
}

// Copies are plain copies that a kernel makes beside its rows, which saves a driver call and its latency for each. They may be empty, and
// their destinations may be pinned host memory.
type Copies [maxCopies]Block

// Numbers are values that a kernel stores in GPU memory beside its rows. The zero value stores nothing.
type Numbers struct {
	Dst    []byte
	Values []int32
}

// rowsParams describes the rows of a launch, and is the parameter of CopyRows' kernel. Its layout must match RowsParams in rows.cu.
type rowsParams struct {
	rows, rowPieces uint32
	hidden          uint32
	format          format
	powerOfTwo, _   uint32
	pieces          [MaxColumns + maxCopies]uint32
	column          [MaxColumns + maxCopies]Column
}

// describe fills p, and returns the number of warps that the kernel needs: one for each piece of a row or a copy.
func (p *rowsParams) describe(columns []Column, rows int, cast Cast, copies Copies) (warps int) {
	*p = rowsParams{rows: uint32(rows)}
	for i, c := range columns {
		p.column[i], p.pieces[i] = c, c.pieces()
	}
	if cast.From != 0 {
		p.hidden, p.format = uint32(cast.Hidden), floatFormats[cast.From]
		p.pieces[0], p.pieces[1] = uint32(divideUp(cast.Hidden, castElements)), 0
	}
	if cast.PowerOfTwo {
		p.powerOfTwo = 1
	}
	for _, n := range p.pieces[:len(columns)] {
		p.rowPieces += n
	}
	warps = rows * int(p.rowPieces)
	for i, b := range copies {
		c := Column{Src: Side{Address: gpu.Address(b.Src)}, Dst: Side{Address: gpu.Address(b.Dst[:len(b.Src)])}, Bytes: uint64(len(b.Src))}
		p.column[len(columns)+i], p.pieces[len(columns)+i] = c, c.pieces()
		warps += int(c.pieces())
	}
	return warps
}

// pieces returns the number of warps that move one row of c.
func (c *Column) pieces() uint32 {
	load := 16
	if c.BlockRows != 0 {
		load = 4
	}
	return uint32(divideUp(int(c.Bytes), load*pieceLoads*warp))
}

// moveParams is the parameter of the kernel that moves listed rows. Its layout must match MoveParams in rows.cu.
type moveParams struct {
	rows              rowsParams
	from, to, ends    uint32
	numbers, count, _ uint32
	numbersDst        uint64
	lists             listParams
}

// sumParams is the parameter of the weighted sum kernel. Its layout must match SumParams in rows.cu.
type sumParams struct {
	dst, table          uint64
	rows, weights, ends uint32
	hidden              uint32
	format              format
	tokenBlocks         uint32
	lists               listParams
}

// Weights selects the weights of a sum's terms from a table in GPU memory. With the zero value, each term's own Weight is used.
type Weights struct {
	Table []byte   // float32 values in GPU memory
	Index []uint32 // for each term, its index into Table, or Unweighted
}

// Unweighted is the entry of Weights.Index for a term whose weight is 1.
const Unweighted = math.MaxUint32

// MoveRows queues one kernel that copies rows of all columns. The stream must have finished the last MoveRows or WeightedSum.
func (l *Launcher) MoveRows(columns []Column, m *Moves, copies Copies, numbers Numbers) error {
	if err := l.Reserve(len(m.to) + len(numbers.Values)); err != nil {
		return err
	}
	p, x := &l.move, &l.lists
	warps := max(p.rows.describe(columns, len(m.from), Cast{}, copies), divideUp(len(numbers.Values), warp))
	if warps == 0 {
		return nil
	}
	p.from, p.to, p.ends = x.add(sliceBytes(m.from)), x.add(sliceBytes(m.to)), x.add(sliceBytes(m.ends))
	p.numbers, p.count = x.add(sliceBytes(numbers.Values)), uint32(len(numbers.Values))
	p.numbersDst = gpu.Address(numbers.Dst[:4*p.count])
	x.pass(l.batch, &p.lists)
	return l.launchWarps(l.moveRows, warps, bytesOf(p))
}

// CopyRows queues one kernel that copies the first rows of all columns, each to the row with the same number. It needs no lists, so it
// may follow any work.
func (l *Launcher) CopyRows(columns []Column, rows int, cast Cast, copies Copies) error {
	p := &l.move.rows
	warps := p.describe(columns, rows, cast, copies)
	return l.launchWarps(l.copyRows, warps, bytesOf(p))
}

func (l *Launcher) launchWarps(f gpu.Function, warps int, params []byte) error {
	if warps == 0 {
		return nil
	}
	if int64(warps) > math.MaxInt32 {
		return fmt.Errorf("cannot move %d pieces of rows with one kernel", warps)
	}
	return l.batch.Launch(f, divideUp(warps, rowThreads/warp), 1, rowThreads, params)
}

// WeightedSum queues one kernel that does vec.WeightedSum for each row of dst. Row t has the terms from ends[t-1] up to ends[t].
// The stream must have finished the last MoveRows or WeightedSum.
func (l *Launcher) WeightedSum(dst []byte, terms []vec.Term, ends []int32, dt dtype.DType, w Weights) error {
	if len(ends) == 0 {
		return nil
	}
	if err := l.Reserve(max(len(terms), len(ends))); err != nil {
		return err
	}
	p, x := &l.sum, &l.lists
	rowBytes := len(dst) / len(ends)
	p.dst, p.table, p.hidden, p.format = gpu.Address(dst), gpu.Address(w.Table), uint32(rowBytes/dt.Size()), floatFormats[dt]
	p.tokenBlocks = uint32(divideUp(rowBytes, 16*rowThreads))
	var rows, weights []byte
	p.rows, rows = x.take(8 * len(terms))
	p.weights, weights = x.take(4 * len(terms))
	for i, t := range terms {
		le.PutUint64(rows[8*i:], gpu.Address(t.Row))
		le.PutUint32(weights[4*i:], math.Float32bits(t.Weight))
	}
	if w.Table != nil {
		copy(weights, sliceBytes(w.Index))
	}
	p.ends = x.add(sliceBytes(ends))
	x.pass(l.batch, &p.lists)
	return l.launchWarps(l.weightedSum, len(ends)*int(p.tokenBlocks)*rowThreads/warp, bytesOf(p))
}

// Uploaded reports whether the last MoveRows or WeightedSum had to upload its lists. If not, the Launcher's next call need not wait for it.
func (l *Launcher) Uploaded() bool { return l.lists.used > listBytes }

// Reserve allocates enough memory that MoveRows and WeightedSum need no more for up to n rows and numbers, or terms, or tokens. The
// stream must have finished the last MoveRows or WeightedSum.
func (l *Launcher) Reserve(n int) error { return l.lists.reserve(20 * n) }
