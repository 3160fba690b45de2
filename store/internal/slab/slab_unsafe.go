// Package slab keeps many small records outside Go's heap, where they cost the garbage collector neither time nor headroom. A record
// is named by a number, and never moves.
package slab

import (
	"math/bits"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Ref identifies a record in a slab. 0 means no record.
type Ref uint32

const chunkBytes = 2 << 20 // the minimum size of the chunks by which a slab grows

// Bytes is a slab of records that all have the same size, at least 4 bytes. It is not safe for concurrent use.
type Bytes struct {
	size   int
	shift  uint
	chunks [][]byte
	end    Ref // one more than the highest Ref that was ever allocated
	free   Ref // the head of the free list; the first 4 bytes of a free record link to the next
	used   int
}

// NewBytes returns an empty slab. size is a multiple of 4.
func NewBytes(size int) Bytes {
	return Bytes{size: size, shift: uint(bits.Len(uint((chunkBytes - 1) / size))), end: 1}
}

func (s *Bytes) pointer(r Ref) unsafe.Pointer {
	return unsafe.Pointer(&s.chunks[r>>(s.shift&31)][int(r&(1<<(s.shift&31)-1))*s.size])
}

// At returns the bytes of record r.
func (s *Bytes) At(r Ref) []byte { return unsafe.Slice((*byte)(s.pointer(r)), s.size) }

// New allocates a zeroed record.
func (s *Bytes) New() Ref {
	s.used++
	if r := s.free; r != 0 {
		link := (*Ref)(s.pointer(r))
		s.free, *link = *link, 0
		return r
	}
	if int(s.end>>s.shift) == len(s.chunks) {
		chunk, err := unix.Mmap(-1, 0, s.size<<s.shift, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
		if err != nil {
			chunk = make([]byte, s.size<<s.shift)
		} else if len(s.chunks) > 0 {
			useHugePages(chunk)
		}
		s.chunks = append(s.chunks, chunk)
	}
	s.end++
	return s.end - 1
}

// Free makes a record available for reuse. Until it is reused, all but its first 4 bytes read as zeros.
func (s *Bytes) Free(r Ref) {
	clear(s.At(r))
	*(*Ref)(s.pointer(r)), s.free = s.free, r
	s.used--
}

// End returns a Ref beyond all records.
func (s *Bytes) End() Ref { return s.end }

// Len returns the number of records in use.
func (s *Bytes) Len() int { return s.used }

// Committed returns the bytes of memory that the slab has touched.
func (s *Bytes) Committed() int64 { return int64(s.end) * int64(s.size) }

// Close releases the memory. No record may be touched afterwards.
func (s *Bytes) Close() {
	for _, chunk := range s.chunks {
		_ = unix.Munmap(chunk) // fails harmlessly for a chunk from the Go heap
	}
	s.chunks = nil
}

// Of is a slab of records of type T, which must not contain pointers.
type Of[T any] struct{ Bytes }

// New returns an empty slab.
func New[T any]() Of[T] { return Of[T]{NewBytes(int(unsafe.Sizeof(*new(T))))} }

// At returns a pointer to record r.
func (s *Of[T]) At(r Ref) *T { return (*T)(s.pointer(r)) }
