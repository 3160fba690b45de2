package region

import (
	"fmt"
	"runtime/debug"
	"syscall"
)

var errFault = fmt.Errorf("the memory was unmapped, or its file was truncated: %w", syscall.EFAULT)

// CatchFault turns a memory fault of the calling function into an error that wraps EFAULT, as a system call would return it. Memory
// that maps a file can vanish at any time, so no earlier check can replace this. Use it as
//
//	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
func CatchFault(before bool, err *error) {
	debug.SetPanicOnFault(before)
	r := recover()
	if _, fault := r.(interface{ Addr() uintptr }); fault {
		*err = errFault
	} else if r != nil {
		panic(r)
	}
}
