//go:build linux && cgo

package main

// #include "calls.h"
// #include "guest.h"
import "C"

import (
	"sync"
	"unsafe"

	"github.com/serry-project/serry/pg"
)

// shared records, by address, the blocks that serry_alloc has taken from the worlds' arenas.
var shared struct {
	sync.Mutex
	pieces map[unsafe.Pointer]piece
}

// piece is a block of an arena. Its reference to the World keeps the arena mapped, even after the world has ended.
type piece struct {
	w     *pg.World
	bytes []byte
}

//export goAlloc
func goAlloc(id C.serry_group, bytes C.size_t, memory *unsafe.Pointer, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err = first(err, given("serry_alloc", "memory", memory)); err != nil {
		return fail(e, err, nil, 0)
	}
	if n := int(bytes); n >= 0 {
		if b, err := w.Alloc(n); err == nil {
			*memory = unsafe.Pointer(unsafe.SliceData(b))
			shared.Lock()
			defer shared.Unlock()
			if shared.pieces == nil {
				shared.pieces = map[unsafe.Pointer]piece{}
			}
			shared.pieces[*memory] = piece{w.World, b}
			return C.SERRY_OK
		}
	}
	*memory = C.memory_for(bytes)
	if *memory == nil { // fall back to private memory, which peers cannot read in place
		return fail(e, refuse(C.SERRY_ERR_MEMORY, "serry_alloc: cannot allocate %d bytes", bytes), w.all, 0)
	}
	return C.SERRY_OK
}

// goFree frees memory that came from an arena, and reports whether it did. Otherwise the C caller passes the memory to free.
//
//export goFree
func goFree(memory unsafe.Pointer) C.uint32_t {
	shared.Lock()
	defer shared.Unlock()
	b, ok := shared.pieces[memory]
	if ok {
		delete(shared.pieces, memory)
		b.w.Free(b.bytes)
	}
	return flag(ok)
}
