// Package bug handles panics in serry's goroutines. In a Go program a panic ends the process, as usual. In libserry.so.0 it must not end
// the host program, so a handler catches it and ends all worlds, whose calls then return it as an error.
package bug

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"sync/atomic"
)

// Error is a panic as an error.
type Error struct {
	Value any
	Stack []byte // of the goroutine that panicked
}

func (e *Error) Error() string { return fmt.Sprintf("serry: BUG: %v", e.Value) }

// Of converts the result of recover into an error. Call it in the deferred function, where the stack is still that of the panic.
func Of(r any) *Error {
	if e, ok := r.(*Error); ok {
		return e // a panic that was caught and raised again
	}
	return &Error{r, debug.Stack()}
}

var handler atomic.Pointer[func(*Error)]

// Handle installs f as the handler of panics. It runs on the goroutine that has panicked.
func Handle(f func(*Error)) { handler.Store(&f) }

// Caught passes a panic to the handler, if there is one. Every goroutine of serry must defer it first.
func Caught() {
	if f := handler.Load(); f != nil {
		if r := recover(); r != nil {
			(*f)(Of(r))
		}
	}
}

// Returned is like Caught, for a function that returns an error. It also stores the panic in err.
func Returned(err *error) {
	if f := handler.Load(); f != nil {
		if r := recover(); r != nil {
			e := Of(r)
			*err = e
			(*f)(e)
		}
	}
}

// Panicking reports whether the caller runs in a function that was deferred, and that a panic has called. Unlike
// recover, it leaves the panic alone, and works at any depth. It walks the stack, so it is slow.
func Panicking() bool {
	var stack [64]uintptr
	frames := runtime.CallersFrames(stack[:runtime.Callers(2, stack[:])])
	for {
		frame, more := frames.Next()
		if found := frame.Function == "runtime.gopanic"; found || !more {
			return found
		}
	}
}
