package kernels

import (
	"math"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/vec"
)

// MaxColumns is the largest number of tensors that one launch moves.
const MaxColumns = 10

// Side locates the rows of a tensor: row i starts at Address + i*Stride. With an Address of 0 and a Stride of 1, i is the row's address.
type Side struct{ Address, Stride uint64 }

// Column is one tensor whose rows are moved. Its layout must match Column in kernels.cu.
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

// Add appends the move of one row. A row that is added several times in succession is read, and cast, once.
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

// rowsParams is the parameter of the kernels that move rows. Its layout must match RowsParams in kernels.cu.
type rowsParams struct {
	from, to, ends   uint64
	moves, columns   uint32
	hidden           uint32
	format           format
	size, powerOfTwo uint32
	column           [MaxColumns]Column
}

// sumParams is the parameter of the weighted sum kernel. Its layout must match SumParams in kernels.cu.
type sumParams struct {
	dst, rows, weights, ends uint64
	tokens, hidden           uint32
	format                   format
	size                     uint32
	table                    uint64
}

// Weights selects the weights of a sum's terms from a table in GPU memory. With the zero value, each term's own Weight is used.
type Weights struct {
	Table []byte   // float32 values in GPU memory
	Index []uint32 // for each term, its index into Table, or Unweighted
}

// Unweighted is the entry of Weights.Index for a term whose weight is 1.
const Unweighted = math.MaxUint32

// MoveRows queues one kernel that copies rows of all columns. The stream must have finished the last MoveRows or WeightedSum.
func (l *Launcher) MoveRows(columns []Column, m *Moves) error {
	if len(m.from) == 0 || len(columns) == 0 {
		return nil
	}
	if err := l.Reserve(len(m.to)); err != nil {
		return err
	}
	p, x := &l.rows, &l.lists
	*p = rowsParams{moves: uint32(len(m.from))}
	p.columns = uint32(copy(p.column[:], columns))
	p.from, p.to, p.ends = x.add(sliceBytes(m.from)), x.add(sliceBytes(m.to)), x.add(sliceBytes(m.ends))
	x.upload(l.batch)
	return l.launch(l.moveRows, len(m.from), bytesOf(p))
}

// CopyRows queues one kernel that copies the first rows of all columns, each to the row with the same number. It needs no lists, so it
// may follow any work.
func (l *Launcher) CopyRows(columns []Column, rows int, cast Cast) error {
	if len(columns) == 0 {
		return nil
	}
	p, f := &l.rows, l.moveRows
	*p = rowsParams{moves: uint32(rows)}
	p.columns = uint32(copy(p.column[:], columns))
	if cast.From != 0 {
		f, p.hidden, p.format, p.size = l.castRows, uint32(cast.Hidden), floatFormats[cast.From], uint32(cast.From.Size())
	}
	if cast.PowerOfTwo {
		p.powerOfTwo = 1
	}
	return l.launch(f, rows, bytesOf(p))
}

// Upload queues a copy of a few numbers to the GPU, through the end of the lists' memory. The last call of Reserve must have counted
// one row for each of them, and the stream must have finished the last Upload.
func (l *Launcher) Upload(dst []byte, numbers []int32) {
	src := l.lists.host[len(l.lists.host)-4*len(numbers):]
	copy(src, sliceBytes(numbers))
	l.batch.Copy(dst, src)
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
	*p = sumParams{dst: gpu.Address(dst), tokens: uint32(len(ends)), hidden: uint32(len(dst) / len(ends) / dt.Size()),
		format: floatFormats[dt], size: uint32(dt.Size()), table: gpu.Address(w.Table)}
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
	x.upload(l.batch)
	const blockBytes = 16 * blockThreads
	return l.launch(l.weightedSum, len(ends)*((len(dst)/len(ends)+blockBytes-1)/blockBytes), bytesOf(p))
}

// Reserve allocates enough memory that MoveRows and WeightedSum need no more for up to n rows, terms or tokens. The stream must have
// finished the last MoveRows or WeightedSum.
func (l *Launcher) Reserve(n int) error { return l.lists.reserve(20 * n) }
