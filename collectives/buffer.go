package collectives

import "github.com/serry-project/serry/internal/compute/gpu/executor"

// buffer is the caller's input or output: one slice, or a list of slices that is treated as concatenated.
type buffer struct {
	one         []byte
	many        [][]byte // nil if the buffer is one slice
	i           int      // the index of the slice in many that was accessed last
	from        int      // the offset at which many[i] begins in the whole buffer
	nonTemporal bool     // writes to the buffer use non-temporal stores, which bypass the cache

	gpu *executor.Executor // set if the buffer is GPU memory; copies are then queued on this executor, and finish later
}

// at returns up to n contiguous bytes from offset off. If n > 0, it returns at least one byte.
func (b *buffer) at(off, n int) []byte {
	if b.many == nil {
		return b.one[off : off+n]
	}
	return b.find(off, n)
}

//go:noinline
func (b *buffer) find(off, n int) []byte {
	if n == 0 {
		return nil
	}
	if off < b.from {
		b.i, b.from = 0, 0
	}
	for off-b.from >= len(b.many[b.i]) {
		b.from += len(b.many[b.i])
		b.i++
	}
	p := b.many[b.i][off-b.from:]
	return p[:min(n, len(p))]
}

// locate is like at, but also returns the whole slice that contains those bytes.
func (b *buffer) locate(off, n int) (part, piece []byte) {
	part = b.at(off, n)
	if len(part) == 0 {
		return nil, nil
	}
	return part, b.piece(b.i)
}

// read copies the buffer's bytes, starting at offset off, into dst.
func (b *buffer) read(dst []byte, off int) {
	for len(dst) > 0 {
		src := b.at(off, len(dst))
		if b.gpu != nil {
			b.gpu.Copy(dst, src)
		} else {
			copy(dst, src)
		}
		dst, off = dst[len(src):], off+len(src)
	}
}

// fill copies src into the buffer at offset off. It skips bytes that are there already, because src is that memory.
func (b *buffer) fill(off int, src []byte) {
	for len(src) > 0 {
		dst := b.at(off, len(src))
		if &dst[0] != &src[0] {
			copy(dst, src)
		}
		src, off = src[len(dst):], off+len(dst)
	}
}

// appendPieces appends the slices that hold the n bytes at offset off to a list.
func (b *buffer) appendPieces(list [][]byte, off, n int) [][]byte {
	for n > 0 {
		piece := b.at(off, n)
		list, off, n = append(list, piece), off+len(piece), n-len(piece)
	}
	return list
}

// appendPiece appends b to a list of slices. It extends the last one instead, if b continues it.
func appendPiece(list [][]byte, b []byte) [][]byte {
	if len(b) == 0 {
		return list
	}
	if n := len(list); n > 0 {
		last := list[n-1]
		if rest := last[len(last):cap(last)]; len(rest) >= len(b) && &rest[0] == &b[0] {
			list[n-1] = last[:len(last)+len(b)]
			return list
		}
	}
	return append(list, b)
}

// pieces returns the number of slices.
func (b *buffer) pieces() int { return max(1, len(b.many)) }

func (b *buffer) piece(i int) []byte {
	if b.many == nil {
		return b.one
	}
	return b.many[i]
}

// overlaps reports whether two buffers share memory. If there are too many slices to compare, it assumes that they do.
func (b *buffer) overlaps(o *buffer) bool {
	if b.many == nil && o.many == nil {
		return overlap(b.one, o.one)
	}
	if len(b.many) == 0 && b.many != nil || len(o.many) == 0 && o.many != nil {
		return false
	}
	if b.pieces()*o.pieces() > 1<<16 {
		return true
	}
	for i := range b.pieces() {
		for j := range o.pieces() {
			if overlap(b.piece(i), o.piece(j)) {
				return true
			}
		}
	}
	return false
}

// same reports whether the n bytes at offset off of this buffer are the same memory as the n bytes at offset there of buffer o.
func (b *buffer) same(off int, o *buffer, there, n int) bool {
	for n > 0 {
		x := b.at(off, n)
		y := o.at(there, len(x))
		if &x[0] != &y[0] {
			return false
		}
		off, there, n = off+len(y), there+len(y), n-len(y)
	}
	return true
}

// bytesIn returns the total length of a Call's input or output.
func bytesIn(one []byte, many [][]byte) int {
	n := len(one)
	for _, p := range many {
		n += len(p)
	}
	return n
}

// copyFromUser fills dst, in a staging buffer, from the caller's buffer at off.
func (c *copier) copyFromUser(dst []byte, b *buffer, off int) {
	if b.many == nil {
		c.put(dst, b.one[off:off+len(dst)])
		return
	}
	for len(dst) > 0 {
		p := b.at(off, len(dst))
		c.put(dst[:len(p)], p)
		dst, off = dst[len(p):], off+len(p)
	}
}

// copyToUser copies src into the caller's buffer at off.
func (c *copier) copyToUser(b *buffer, off int, src []byte) {
	if b.many == nil {
		c.deliver(b, b.one[off:off+len(src)], src)
		return
	}
	for len(src) > 0 {
		p := b.at(off, len(src))
		c.deliver(b, p, src[:len(p)])
		src, off = src[len(p):], off+len(p)
	}
}

// copyWithinUser copies n bytes between two of the caller's buffers, from own to b. It skips bytes whose source and destination are the
// same memory.
func (c *copier) copyWithinUser(b *buffer, off int, own *buffer, from, n int) {
	for n > 0 {
		src := own.at(from, n)
		dst := b.at(off, len(src))
		src = src[:len(dst)]
		if &src[0] != &dst[0] {
			c.deliver(b, dst, src)
		}
		off, from, n = off+len(dst), from+len(dst), n-len(dst)
	}
}

// zero clears n bytes.
func (b *buffer) zero(off, n int) {
	for n > 0 {
		p := b.at(off, n)
		if b.gpu != nil {
			b.gpu.Zero(p)
		} else {
			clear(p)
		}
		off, n = off+len(p), n-len(p)
	}
}
