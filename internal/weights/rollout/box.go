// Package rollout contains the logic of weight distribution, without I/O: how tensors are cut into pieces, which run and version are
// current, which holder each piece is read from, how changed elements are encoded, and the messages between nodes.
package rollout

import "iter"

// MaxDims is the largest number of dimensions that a tensor may have.
const MaxDims = 8

// Box is a rectangular part of a tensor: the elements from Lo up to but excluding Hi in each dimension. A dimension that the tensor lacks
// goes from 0 to 1. Memory that holds a box has its elements in row-major order.
type Box struct{ Lo, Hi [MaxDims]int }

// NewBox returns the box with the given start and size. A nil start is the origin.
func NewBox(start, size []int) (b Box) {
	copy(b.Lo[:], start)
	for d := range MaxDims {
		b.Hi[d] = 1
		if d < len(size) {
			b.Hi[d] = b.Lo[d] + size[d]
		}
	}
	return b
}

// Len counts the elements.
func (b Box) Len() int {
	n := 1
	for d := range MaxDims {
		n *= max(b.Hi[d]-b.Lo[d], 0)
	}
	return n
}

// Intersect returns the elements that are in both boxes. Its Len is 0 if there are none.
func (b Box) Intersect(o Box) Box {
	for d := range MaxDims {
		b.Lo[d], b.Hi[d] = max(b.Lo[d], o.Lo[d]), min(b.Hi[d], o.Hi[d])
	}
	return b
}

// Contains reports whether o is a box inside b.
func (b Box) Contains(o Box) bool {
	for d := range MaxDims {
		if o.Lo[d] < b.Lo[d] || o.Hi[d] < o.Lo[d] || o.Hi[d] > b.Hi[d] {
			return false
		}
	}
	return true
}

// without returns disjoint boxes that cover all of b except inner.
func (b Box) without(inner Box) (rest []Box) {
	for d := range MaxDims {
		before, after := b, b
		before.Hi[d], after.Lo[d] = inner.Lo[d], inner.Hi[d]
		for _, side := range []Box{before, after} {
			if side.Len() > 0 {
				rest = append(rest, side)
			}
		}
		b.Lo[d], b.Hi[d] = inner.Lo[d], inner.Hi[d]
	}
	return rest
}

// index returns the row-major position of an element in memory that holds b.
func (b Box) index(at [MaxDims]int) (i int) {
	for d := range MaxDims {
		i = i*(b.Hi[d]-b.Lo[d]) + at[d] - b.Lo[d]
	}
	return i
}

// corners divides b into cells, and yields the low corner of each, in row-major order. A cell has length 1 in the dimensions before last,
// length step in dimension last, and b's full length in the later ones.
func (b Box) corners(last, step int) iter.Seq[[MaxDims]int] {
	return func(yield func([MaxDims]int) bool) {
		for at := b.Lo; b.Len() > 0 && yield(at); {
			at[last] += step
			for d := last; at[d] >= b.Hi[d]; d-- {
				if d == 0 {
					return
				}
				at[d] = b.Lo[d]
				at[d-1]++
			}
		}
	}
}

// Run is N elements that are contiguous in both a source and a destination buffer, where they start at the indices From and To.
type Run struct{ From, To, N int }

// Runs yields the elements of b as runs, in row-major order, for a copy from a buffer that holds the box from to one that holds the box to.
// Both boxes must contain b.
func (b Box) Runs(from, to Box) iter.Seq[Run] {
	d := MaxDims - 1
	n := b.Hi[d] - b.Lo[d]
	for d > 0 && min(from.Lo[d], to.Lo[d]) == b.Lo[d] && max(from.Hi[d], to.Hi[d]) == b.Hi[d] {
		d--
		n *= b.Hi[d] - b.Lo[d]
	}
	return func(yield func(Run) bool) {
		for at := range b.corners(d, b.Hi[d]-b.Lo[d]) {
			if !yield(Run{from.index(at), to.index(at), n}) {
				return
			}
		}
	}
}

// cut divides b into boxes of at most n elements, which are contiguous and consecutive in b's memory.
func (b Box) cut(n int) (boxes []Box) {
	if b.Len() == 0 {
		return nil
	}
	d, inner := MaxDims-1, 1
	for d > 0 && inner*(b.Hi[d]-b.Lo[d]) <= n {
		inner *= b.Hi[d] - b.Lo[d]
		d--
	}
	for at := range b.corners(d, n/inner) {
		piece := Box{at, b.Hi}
		for outer := range d {
			piece.Hi[outer] = at[outer] + 1
		}
		piece.Hi[d] = min(at[d]+n/inner, b.Hi[d])
		boxes = append(boxes, piece)
	}
	return boxes
}
