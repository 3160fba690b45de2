package kernel

import (
	"encoding/binary"
	"math"
	"runtime"

	"github.com/serry-project/serry/examples/moe/internal/parallel"
)

// Matrix is a weight matrix of Out rows and In columns, where In is a multiple of 4. It is packed as
// [2][Out/Panel][In/2][Panel]: the weights of the even inputs, then those of the odd ones. A product reads both halves
// front to back, and a core reads two streams from memory faster than one. The last panel is padded with zeros.
type Matrix struct {
	Out, In int
	format  Format
	w       []float32
	arena   *Arena // keeps w mapped
}

// MatrixBytes returns the memory that a packed matrix takes.
func MatrixBytes(f Format, out, in int) int64 {
	return int64(panels(out)) * int64(in) * int64(f.words()) * 4
}

func panels(out int) int { return (out + Panel - 1) / Panel }

// odd returns the distance from the weights of an even input to those of the next input.
func (m *Matrix) odd() int { return len(m.w) / 2 }

// panel returns the weights from the start of panel p to the end of the matrix.
func (m *Matrix) panel(p int) []float32 { return m.w[p*m.In/2*m.format.words():] }

// PackFloat32 sets panel p of a float32 matrix from its rows [Panel][In], and reports whether all are finite.
func (m *Matrix) PackFloat32(p int, rows []float32) (finite bool) {
	w, finite := m.panel(p), true
	for o := range Panel {
		for k, v := range rows[o*m.In : (o+1)*m.In] {
			w[weightOffset(k, Panel, m.odd())+o] = v
			finite = finite && v-v == 0
		}
	}
	runtime.KeepAlive(m.arena)
	return finite
}

// PackBF16 sets panel p of a BF16 matrix from its little-endian rows [Panel][In], and reports whether all are finite.
func (m *Matrix) PackBF16(p int, rows []byte) (finite bool) {
	const (
		half     = Panel / 2
		exponent = 0x7f80_7f80_7f80_7f80
		one      = 0x0080_0080_0080_0080 // added to an exponent of all ones, it carries into the sign
		sign     = 0x8000_8000_8000_8000
		even     = 0x0000_ffff_0000_ffff
	)
	const chunk = 256 // pack this many bytes of each row at a time, so that the output stays in the L1 cache
	w, stride := m.panel(p), 2*m.In
	var carries uint64
	for from := 0; from < stride; from += chunk {
		n := min(chunk, stride-from)
		evens, odds := w[from/4*half:][:n/4*half], w[m.odd()+from/4*half:][:n/4*half]
		for o := range half {
			low, high := rows[o*stride+from:][:n], rows[(o+half)*stride+from:][:n]
			for k, at := 0, o; k <= n-8; k, at = k+8, at+2*half {
				a, b := binary.LittleEndian.Uint64(low[k:k+8:n]), binary.LittleEndian.Uint64(high[k:k+8:n])
				carries |= (a&exponent + one) | (b&exponent + one)
				first, second := a&even|b&even<<16, a>>16&even|b&^even
				evens[at], evens[at+half] = math.Float32frombits(uint32(first)), math.Float32frombits(uint32(first>>32))
				odds[at], odds[at+half] = math.Float32frombits(uint32(second)), math.Float32frombits(uint32(second>>32))
			}
		}
	}
	runtime.KeepAlive(m.arena)
	return carries&sign == 0
}

// Row sets dst [In] to row o of the matrix.
func (m *Matrix) Row(dst []float32, o int) {
	w, words := m.panel(o/Panel), m.format.words()
	for k := range dst[:m.In] {
		switch v := w[weightOffset(k, words, m.odd())+o%words]; {
		case m.format != BF16:
			dst[k] = v
		case o%Panel < words:
			dst[k] = lowHalf(v)
		default:
			dst[k] = highHalf(v)
		}
	}
	runtime.KeepAlive(m.arena)
}

// FlipBit flips the lowest exponent bit of the first weight.
func (m *Matrix) FlipBit() {
	bit := uint32(1) << 23
	if m.format == BF16 {
		bit >>= 16
	}
	m.w[0] = math.Float32frombits(math.Float32bits(m.w[0]) ^ bit)
	runtime.KeepAlive(m.arena)
}

const (
	blockRows     = 96       // rows multiplied in one pass over the weights; they stay in the L2 cache
	taskWords     = 16 << 10 // float32 words of weights in one thread's task
	prefetchWords = 512      // how far ahead of the product the weights are prefetched
	lineWords     = 16       // float32 words in a cache line
)

// Multiplier holds the scratch memory and the threads of one goroutine's matrix products. The zero value is ready to use.
type Multiplier struct {
	Team parallel.Team

	padded []float32
	tail   []float32 // [blockRows][Panel], for a last panel with fewer outputs
	block  block
}

// block is the parallel.Job that multiplies up to blockRows rows with a matrix. Each task computes panelsPerTask panels.
type block struct {
	m             *Matrix
	y, x, tail    []float32
	rows, xStride int
	panelsPerTask int
}

// Mul sets y [n][m.Out] to x [n][m.In] times the transpose of m, on up to the given number of threads.
func (u *Multiplier) Mul(y, x []float32, m *Matrix, threads int) {
	if u.tail == nil {
		u.tail = make([]float32, blockRows*Panel)
	}
	perTask := max(1, taskWords/(m.In*m.format.words()))
	for n := len(x) / m.In; n > 0; {
		rows := evenPart(n, blockRows)
		u.block = block{m: m, y: y, x: x, tail: u.tail, rows: rows, xStride: m.In, panelsPerTask: perTask}
		if rows > 4 && m.In%256 == 0 {
			u.padRows()
		}
		u.Team.Run(threads, (panels(m.Out)+perTask-1)/perTask, &u.block)
		y, x, n = y[rows*m.Out:], x[rows*m.In:], n-rows
	}
	u.block = block{}
	runtime.KeepAlive(m.arena)
}

// evenPart returns the size of the first part when n is cut into the fewest, most equal parts of at most limit.
func evenPart(n, limit int) int {
	if n <= limit {
		return n
	}
	parts := (n + limit - 1) / limit
	return (n + parts - 1) / parts
}

// padRows copies the block's rows a cache line further apart. At a stride that is a power of two they would compete for
// one set of the L1 cache.
func (u *Multiplier) padRows() {
	b := &u.block
	in, stride := b.m.In, b.m.In+lineWords
	if len(u.padded) < blockRows*stride {
		u.padded = make([]float32, blockRows*stride)
	}
	for r := range b.rows {
		copy(u.padded[r*stride:], b.x[r*in:(r+1)*in])
	}
	b.x, b.xStride = u.padded, stride
}

func (b *block) Do(task, _ int) {
	m, words := b.m, b.m.format.words()
	p := Product{Format: m.format, Rows: b.rows, K: m.In, X: b.x, XStride: b.xStride, WStride: words, WOdd: m.odd(), YStride: m.Out}
	for i := task * b.panelsPerTask; i < min((task+1)*b.panelsPerTask, panels(m.Out)); i++ {
		p.W, p.Y = m.panel(i), b.y[i*Panel:]
		p.Prefetch = p.W[min(prefetchWords, len(p.W)):]
		left := m.Out - i*Panel
		if left >= Panel {
			p.Run()
			continue
		}
		p.Y, p.YStride = b.tail, Panel
		p.Run()
		for r := range b.rows {
			copy(b.y[r*m.Out+i*Panel:][:left], b.tail[r*Panel:])
		}
	}
}
