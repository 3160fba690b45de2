//go:build linux

package host

import (
	"fmt"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	futexWait     = 0
	futexWake     = 1
	futexWaitBits = 9
	futexWakeBits = 10
	futex2Size32  = 2
)

// FutexWait sleeps until addr is woken. It returns at once if addr does not hold val. It works across processes if the word is in a shared
// mapping, even a read-only one. A negative timeout waits forever. It does not allocate.
func FutexWait(addr *atomic.Uint32, val uint32, timeout time.Duration) (FutexResult, error) {
	var ts unix.Timespec
	var tsp *unix.Timespec
	if timeout >= 0 {
		ts = unix.NsecToTimespec(int64(timeout))
		tsp = &ts
	}
	idle := lastWaitRanOut.Load() && timeout >= idleWait
	return sleepOnFutex(addr, futexWait, val, tsp, 0, idle)
}

// lastWaitRanOut is set if this process's last wait on a futex ended by its timeout.
var lastWaitRanOut atomic.Bool

// idleWait is how long a system call keeps its P before the runtime's monitor thread takes it away.
const idleWait = 10 * time.Millisecond

// sleepOnFutex makes the system call of a wait. A wait that is likely to be idle gives up its P first, for the reason
// that blockInEpoll names. Other waits keep it, so that they return sooner.
func sleepOnFutex(addr *atomic.Uint32, op, val uint32, ts *unix.Timespec, bits uint32, idle bool) (FutexResult, error) {
	var errno syscall.Errno
	if idle {
		errno = blockInFutex(addr, op, val, ts, bits)
	} else {
		_, _, errno = unix.Syscall6(unix.SYS_FUTEX, uintptr(unsafe.Pointer(addr)), uintptr(op), uintptr(val),
			uintptr(unsafe.Pointer(ts)), 0, uintptr(bits))
	}
	if ranOut := errno == unix.ETIMEDOUT; ranOut != lastWaitRanOut.Load() {
		lastWaitRanOut.Store(ranOut)
	}
	return futexResult(errno, "futex wait")
}

//go:nosplit
func blockInFutex(addr *atomic.Uint32, op, val uint32, ts *unix.Timespec, bits uint32) (errno syscall.Errno) {
	entersyscallblock()
	_, _, errno = syscall.RawSyscall6(unix.SYS_FUTEX, uintptr(unsafe.Pointer(addr)), uintptr(op), uintptr(val),
		uintptr(unsafe.Pointer(ts)), 0, uintptr(bits))
	exitsyscall()
	return errno
}

// FutexWake wakes at most n threads that wait on addr, and returns how many it woke. It cannot block.
func FutexWake(addr *atomic.Uint32, n int) (int, error) {
	r, _, errno := unix.RawSyscall6(unix.SYS_FUTEX, uintptr(unsafe.Pointer(addr)), futexWake,
		uintptr(max(min(n, 1<<30), 0)), 0, 0, 0)
	if errno != 0 {
		return 0, fmt.Errorf("host: futex wake: %w", errno)
	}
	return int(r), nil
}

// FutexWaitBits is like FutexWait, but FutexWakeBits wakes it only if their bits overlap. until is a time of Mono.
func FutexWaitBits(addr *atomic.Uint32, val, bits uint32, until int64) (FutexResult, error) {
	deadline := unix.NsecToTimespec(until)
	idle := lastWaitRanOut.Load() && until-Mono() >= int64(idleWait)
	return sleepOnFutex(addr, futexWaitBits, val, &deadline, bits, idle)
}

// FutexWakeBits wakes the threads in FutexWait, and those in FutexWaitBits that have one of these bits. It cannot block.
func FutexWakeBits(addr *atomic.Uint32, bits uint32) {
	_, _, _ = unix.RawSyscall6(unix.SYS_FUTEX, uintptr(unsafe.Pointer(addr)), futexWakeBits, 1<<30, 0, 0, uintptr(bits))
}

// waitv is the kernel's struct futex_waitv.
type waitv struct {
	val   uint64
	uaddr uint64
	flags uint32
	_     uint32
}

// noWaitv is set once the kernel, or a seccomp filter, refused futex_waitv.
var noWaitv atomic.Bool

// waitvSlice is the interval at which the fallback polls all words but the first.
const waitvSlice = 2 * time.Millisecond

// FutexWaitv sleeps until one of at most FutexWaitvMax words is woken. It returns at once if a word does not hold its value in vals. A
// negative timeout waits forever. The words must not be on a Go stack, and must stay mapped during the wait.
//
// Before Linux 5.16, and under seccomp filters that reject futex_waitv, it sleeps on the first word and polls the others every 2 ms. The
// most urgent word should therefore come first.
func FutexWaitv(words []*atomic.Uint32, vals []uint32, timeout time.Duration) (FutexResult, error) {
	if len(words) == 0 || len(words) > FutexWaitvMax || len(vals) != len(words) {
		return 0, fmt.Errorf("host: futex_waitv: %d words and %d values: want 1 to %d of each", len(words), len(vals), FutexWaitvMax)
	}
	if noWaitv.Load() {
		return waitvFallback(words, vals, timeout)
	}
	var ts unix.Timespec
	var tsp *unix.Timespec
	if timeout >= 0 { // the system call takes an absolute deadline
		ts = unix.NsecToTimespec(Mono() + int64(timeout))
		tsp = &ts
	}
	var wv [FutexWaitvMax]waitv
	for i, w := range words {
		wv[i] = waitv{val: uint64(vals[i]), uaddr: uint64(uintptr(unsafe.Pointer(w))), flags: futex2Size32}
	}
	_, _, errno := unix.Syscall6(unix.SYS_FUTEX_WAITV, uintptr(unsafe.Pointer(&wv)), uintptr(len(words)), 0,
		uintptr(unsafe.Pointer(tsp)), unix.CLOCK_MONOTONIC, 0)
	runtime.KeepAlive(words)
	if errno == unix.ENOSYS || errno == unix.EPERM {
		noWaitv.Store(true)
		return waitvFallback(words, vals, timeout)
	}
	return futexResult(errno, "futex_waitv")
}

func waitvFallback(words []*atomic.Uint32, vals []uint32, timeout time.Duration) (FutexResult, error) {
	start := Nanotime()
	for {
		for i, w := range words {
			if w.Load() != vals[i] {
				return FutexChanged, nil
			}
		}
		slice := waitvSlice
		if timeout >= 0 {
			left := timeout - time.Duration(Nanotime()-start)
			if left <= 0 {
				return FutexTimedOut, nil
			}
			slice = min(slice, left)
		}
		r, err := FutexWait(words[0], vals[0], slice)
		if err != nil || r != FutexTimedOut {
			return r, err
		}
	}
}

func futexResult(errno syscall.Errno, call string) (FutexResult, error) {
	switch errno {
	case 0, unix.EINTR:
		return FutexWoken, nil
	case unix.EAGAIN:
		return FutexChanged, nil
	case unix.ETIMEDOUT:
		return FutexTimedOut, nil
	}
	return 0, fmt.Errorf("host: %s: %w", call, errno)
}
