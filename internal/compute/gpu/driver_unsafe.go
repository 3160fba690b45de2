//go:build linux && cgo

package gpu

/*
#cgo LDFLAGS: -ldl
#cgo noescape gpu_call
#cgo nocallback gpu_call
#cgo noescape gpu_batch
#cgo nocallback gpu_batch
#include "driver.h"
*/
import "C"

import (
	"errors"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/fork"
)

// These fail to compile if op.go and driver.h have lists of different lengths.
var (
	_ = [1]int{}[opLaunch-C.OP_LAUNCH]
	_ = [1]int{}[canUseHostPointers-C.GPU_HOST_POINTERS]
	_ = [1]int{}[kindUnmapped-C.GPU_UNMAPPED]
	_ = [1]int{}[unsafe.Sizeof(command{})-C.sizeof_gpu_command]
)

func chars(b []byte) *C.char { return (*C.char)(unsafe.Pointer(unsafe.SliceData(b))) }

func openLibrary(name string, onlyMapped bool) error {
	if reason := C.gpu_open(chars([]byte(name+"\x00")), C.int(bit(onlyMapped))); reason != nil {
		return errors.New(C.GoString(reason))
	}
	return nil
}

func libraries() uint64 { return uint64(C.gpu_libraries()) }

func errorName(c code) string { return C.GoString(C.gpu_error_name(C.int(c))) }

func invoke(o op, context uint64, data []byte, args ...uint64) result {
	var a [4]C.uint64_t
	for i, v := range args {
		a[i] = C.uint64_t(v)
	}
	return resultOf(C.gpu_call(C.int(o), C.uint64_t(context), a[0], a[1], a[2], a[3], chars(data), C.uint64_t(len(data))))
}

func invokeBatch(context uint64, commands []command, data []byte, p poll) result {
	first := (*C.gpu_command)(unsafe.Pointer(unsafe.SliceData(commands)))
	return resultOf(C.gpu_batch(C.uint64_t(context), first, C.uint64_t(len(commands)), chars(data), C.uint64_t(p.event),
		C.int64_t(p.waited), C.int64_t(p.limit)))
}

func resultOf(got C.gpu_result) result {
	r := result{code: code(got.code), v: *(*[6]uint64)(unsafe.Pointer(&got.v))}
	if r.code != 0 && r.code != codeNotReady {
		r.call = C.GoString(got.call)
	}
	return r
}

// keepFromChildren makes sure that no child process keeps GPU memory alive through fd.
func keepFromChildren(fd int) {
	unix.CloseOnExec(fd)
	fork.Mark(fd)
}

func closeFD(fd int) { _ = unix.Close(fd) }

// newPipe returns the read end and the write end of a new pipe. They are non-blocking, so that Go's poller can wait for them.
func newPipe() (ends [2]int, err error) {
	if err := unix.Pipe2(ends[:], unix.O_CLOEXEC|unix.O_NONBLOCK); err != nil {
		return ends, os.NewSyscallError("pipe2", err)
	}
	fork.Mark(ends[0])
	fork.Mark(ends[1])
	return ends, nil
}
