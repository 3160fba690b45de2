package fork

import (
	crand "crypto/rand"
	"encoding/binary"
	"math/rand/v2"
)

// Rand replaces the functions of math/rand in the library, and is safe for concurrent use. Go seeds those functions from bytes
// that the kernel draws at exec, so they give the same numbers in all forked children of one program that load libserry.so.0.
var Rand = rand.New(newSalted())

// salted is Go's generator, combined with a number that this process has drawn.
type salted uint64

func newSalted() salted {
	var b [8]byte
	_, _ = crand.Read(b[:]) // never fails
	return salted(binary.LittleEndian.Uint64(b[:]))
}

func (s salted) Uint64() uint64 { return rand.Uint64() ^ uint64(s) }
