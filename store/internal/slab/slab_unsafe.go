// Package slab keeps many small records outside Go's heap, where they cost the garbage collector neither time nor headroom. A record
// is named by a number, and never moves.
package slab

import (
	"math/bits"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Ref names a record. 0 is none.
type Ref uint32

const chunkBytes = 2 << 20 // at least

// Bytes has records of one size, which is at least 4.
type Bytes struct {
	size   int
	shift  uint
	chunks [][]byte
	end    Ref // beyond the records that were ever used
	free   Ref // the first 4 bytes of a free record link to the next
	used   int
}

// NewBytes returns an empty slab. size is a multiple of 4.
func NewBytes(size int) Bytes {
	return Bytes{size: size, shift: uint(bits.Len(uint((chunkBytes - 1) / size))), end: 1}
}

func (s *Bytes) pointer(r Ref) unsafe.Pointer {
	return unsafe.Pointer(&s.chunks[r>>(s.shift&31)][int(r&(1<<(s.shift&31)-1))*s.size])
}

// At returns a record.
func (s *Bytes) At(r Ref) []byte { return unsafe.Slice((*byte)(s.pointer(r)), s.size) }

// New returns a record of zeros.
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

// Free makes a record available again. All of it but the first 4 bytes reads as zeros until then.
func (s *Bytes) Free(r Ref) {
	clear(s.At(r))
	*(*Ref)(s.pointer(r)), s.free = s.free, r
	s.used--
}

// End returns a Ref beyond all records.
func (s *Bytes) End() Ref { return s.end }

// Len returns the number of records in use.
func (s *Bytes) Len() int { return s.used }

// Committed returns the memory that the slab has used.
func (s *Bytes) Committed() int64 { return int64(s.end) * int64(s.size) }

// Close releases the memory. No record may be touched afterwards.
func (s *Bytes) Close() {
	for _, chunk := range s.chunks {
		_ = unix.Munmap(chunk) // refuses what came from the heap
	}
	s.chunks = nil
}

// Of has records of a type without pointers.
type Of[T any] struct{ Bytes }

// New returns an empty slab.
func New[T any]() Of[T] { return Of[T]{NewBytes(int(unsafe.Sizeof(*new(T))))} }

// At returns a record.
func (s *Of[T]) At(r Ref) *T { return (*T)(s.pointer(r)) }
