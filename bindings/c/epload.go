//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"time"
	"unsafe"
)

// loader calls serry_config.load_experts, always on the thread with which the program has called the
// library. Loading may depend on that thread's state, such as its current GPU.
type loader struct {
	f       C.load_call
	arg     uintptr
	joining chan func() // to the thread in serry_join, whose pg.Join runs on another goroutine; nil afterwards
}

// load is pg.Config.LoadExperts.
func (l *loader) load(name string, experts []int) error {
	text, ids := append([]byte(name), 0), make([]C.int32_t, len(experts)+1) // never NULL
	for i, e := range experts {
		ids[i] = C.int32_t(e)
	}
	result := make(chan C.int, 1)
	call := func() {
		name := (*C.char)(unsafe.Pointer(&text[0]))
		result <- C.call_load(l.f, C.uintptr_t(l.arg), name, &ids[0], C.uint32_t(len(experts)))
	}
	if l.joining != nil {
		l.joining <- call
	} else {
		call()
	}
	if code := <-result; code != 0 {
		return refuse(C.SERRY_ERR_SYSTEM, "load_experts has returned %d", code)
	}
	return nil
}

// postponable is a context that only states its deadline. With Config.LoadExperts, pg.Join postpones and
// enforces that. A context that had expired during the load could no longer pass on an interrupt.
type postponable struct {
	context.Context
	deadline time.Time
}

func (p postponable) Deadline() (time.Time, bool) { return p.deadline, true }

//export goEPLoadExperts
func goEPLoadExperts(handle C.serry_ep, name C.text_in, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		err := l.buf.LoadExperts(C.GoString(name))
		if err == nil || has[*refusal](err) || codeOf(err) != C.SERRY_ERR_SYSTEM {
			return err
		}
		return asArgument(err)
	})
}
