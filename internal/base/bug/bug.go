// Package bug is what becomes of a panic in one of our goroutines. A Go program ends with it, as with any panic. Inside of
// libserry.so.0, where the program is somebody else's, it is caught: a handler ends the worlds, and their calls return it.
package bug

import (
	"fmt"
	"runtime/debug"
	"sync/atomic"
)

// Error is a panic as an error.
type Error struct {
	Value any
	Stack []byte // of the goroutine that panicked
}

func (e *Error) Error() string { return fmt.Sprintf("serry: BUG: %v", e.Value) }

// Of makes an error of what recover has returned; it is called in the deferred function, where the stack is still that of the panic.
func Of(r any) *Error {
	if e, ok := r.(*Error); ok {
		return e // it was passed on
	}
	return &Error{r, debug.Stack()}
}

var handler atomic.Pointer[func(*Error)]

// Handle has f called with each panic, on the goroutine that it ends.
func Handle(f func(*Error)) { handler.Store(&f) }

// Caught is the first thing that a goroutine of ours defers.
func Caught() {
	if f := handler.Load(); f != nil {
		if r := recover(); r != nil {
			(*f)(Of(r))
		}
	}
}

// Returned is Caught for one that returns an error: it then returns the panic.
func Returned(err *error) {
	if f := handler.Load(); f != nil {
		if r := recover(); r != nil {
			e := Of(r)
			*err = e
			(*f)(e)
		}
	}
}
