package slab

import (
	"iter"
	"math/bits"
)

// Table maps keys to byte strings that are kept in slabs. Go's heap grows to twice its live size whenever there is
// garbage, so a string costs half as much here. The zero value is empty. It is not safe for concurrent use, and the
// strings that it returns are valid only until their key is set or deleted.
type Table[K comparable] struct {
	cells map[K]cell
	slabs map[int]*Bytes // by the size of their records
}

// cell locates a string.
type cell struct {
	ref    Ref
	length uint32
}

// recordSize rounds the length up. Long strings are rare, so they share a few sizes.
func (c cell) recordSize() int {
	step := max(16, 1<<bits.Len32(c.length)/16)
	return max(1, (int(c.length)+step-1)/step) * step
}

func (t *Table[K]) at(c cell) []byte { return t.slabs[c.recordSize()].At(c.ref)[:c.length] }

// Get returns the string of a key.
func (t *Table[K]) Get(key K) ([]byte, bool) {
	c, ok := t.cells[key]
	if !ok {
		return nil, false
	}
	return t.at(c), true
}

// Set copies a string into the table, and replaces any earlier one of the key.
func (t *Table[K]) Set(key K, value []byte) {
	if t.cells == nil {
		t.cells, t.slabs = map[K]cell{}, map[int]*Bytes{}
	}
	t.Delete(key)
	c := cell{length: uint32(len(value))}
	size := c.recordSize()
	if t.slabs[size] == nil {
		t.slabs[size] = new(NewBytes(size))
	}
	c.ref = t.slabs[size].New()
	copy(t.at(c), value)
	t.cells[key] = c
}

// Delete removes a key, if the table has it.
func (t *Table[K]) Delete(key K) {
	if c, ok := t.cells[key]; ok {
		t.slabs[c.recordSize()].Free(c.ref)
		delete(t.cells, key)
	}
}

// Len returns the number of keys.
func (t *Table[K]) Len() int { return len(t.cells) }

// All yields the keys and their strings, in no order.
func (t *Table[K]) All() iter.Seq2[K, []byte] {
	return func(yield func(K, []byte) bool) {
		for key, c := range t.cells {
			if !yield(key, t.at(c)) {
				return
			}
		}
	}
}

// Committed returns the bytes outside the heap that the table has touched.
func (t *Table[K]) Committed() (bytes int64) {
	for _, records := range t.slabs {
		bytes += records.Committed()
	}
	return bytes
}

// Clear empties the table, and releases its memory.
func (t *Table[K]) Clear() {
	for _, records := range t.slabs {
		records.Close()
	}
	*t = Table[K]{}
}
