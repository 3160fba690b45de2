//go:build linux

package host

import (
	"fmt"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/fork"
)

// NewEventfd returns a non-blocking, close-on-exec eventfd whose count is 0.
func NewEventfd() (int, error) {
	fd, err := unix.Eventfd(0, unix.EFD_NONBLOCK|unix.EFD_CLOEXEC)
	if err != nil {
		return -1, fmt.Errorf("host: eventfd: %w", err)
	}
	fork.Mark(fd)
	return fd, nil
}

// EventfdSignal adds one to the eventfd's count, which wakes threads that poll it. It cannot block and does not allocate.
func EventfdSignal(fd int) error {
	one := uint64(1)
	_, _, errno := unix.RawSyscall(unix.SYS_WRITE, uintptr(fd), uintptr(unsafe.Pointer(&one)), 8)
	if errno != 0 && errno != unix.EAGAIN { // EAGAIN: the count is at its limit, so it is readable
		return fmt.Errorf("host: write to eventfd %d: %w", fd, errno)
	}
	return nil
}

// EventfdDrain sets the count to 0 and returns what it was.
func EventfdDrain(fd int) (uint64, error) {
	var n uint64
	_, _, errno := unix.RawSyscall(unix.SYS_READ, uintptr(fd), uintptr(unsafe.Pointer(&n)), 8)
	if errno == unix.EAGAIN {
		return 0, nil
	}
	if errno != 0 {
		return 0, fmt.Errorf("host: read of eventfd %d: %w", fd, errno)
	}
	return n, nil
}

// NewTimerfd returns a close-on-exec timerfd that is not set.
func NewTimerfd() (int, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_CLOEXEC)
	if err != nil {
		return -1, fmt.Errorf("host: timerfd_create: %w", err)
	}
	fork.Mark(fd)
	return fd, nil
}

// TimerfdSet sets the timer to d. The descriptor is not readable until then.
func TimerfdSet(fd int, d time.Duration) error {
	return unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(d))}, nil)
}

// Epoll is an epoll instance with its buffers. Add, Mod and Del may be called
// from any goroutine; Wait from one at a time.
type Epoll struct {
	fd  int
	raw []unix.EpollEvent
	out []Event
}

// EpollCreate returns an instance whose Wait reports at most maxEvents at once.
func EpollCreate(maxEvents int) (*Epoll, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("host: epoll_create1: %w", err)
	}
	fork.Mark(fd)
	maxEvents = max(maxEvents, 1)
	return &Epoll{fd: fd, raw: make([]unix.EpollEvent, maxEvents), out: make([]Event, maxEvents)}, nil
}

// Add watches fd for the conditions in want and reports them with token.
func (e *Epoll) Add(fd int, want Ready, token uint64) error {
	return e.ctl(unix.EPOLL_CTL_ADD, "add", fd, want, token)
}

// Mod changes the conditions that fd is watched for, and its token.
func (e *Epoll) Mod(fd int, want Ready, token uint64) error {
	return e.ctl(unix.EPOLL_CTL_MOD, "mod", fd, want, token)
}

// Del stops watching fd. The caller may still hold an event for fd from an earlier Wait.
func (e *Epoll) Del(fd int) error { return e.ctl(unix.EPOLL_CTL_DEL, "del", fd, 0, 0) }

func (e *Epoll) ctl(op int, name string, fd int, want Ready, token uint64) error {
	ev := unix.EpollEvent{Events: uint32(want), Fd: int32(uint32(token)), Pad: int32(uint32(token >> 32))}
	if err := unix.EpollCtl(e.fd, op, fd, &ev); err != nil {
		return fmt.Errorf("host: epoll_ctl %s of descriptor %d: %w", name, fd, err)
	}
	return nil
}

// Wait returns the events of the descriptors that are ready. It returns none after a signal or the timeout, which is rounded up to
// milliseconds. A negative timeout waits forever, and 0 never blocks. The slice is valid until the next Wait. Wait does not allocate.
func (e *Epoll) Wait(timeout time.Duration) ([]Event, error) {
	var n uintptr
	var errno syscall.Errno
	size := uintptr(len(e.raw))
	switch {
	case timeout == 0:
		n, _, errno = unix.RawSyscall6(unix.SYS_EPOLL_PWAIT, uintptr(e.fd), uintptr(unsafe.Pointer(&e.raw[0])), size, 0, 0, 0)
	case timeout < 0:
		n, errno = blockInEpoll(e.fd, &e.raw[0], size, ^uintptr(0))
	default:
		ms := min((timeout+time.Millisecond-1)/time.Millisecond, 1<<30)
		n, errno = blockInEpoll(e.fd, &e.raw[0], size, uintptr(ms))
	}
	if errno == unix.EINTR {
		return nil, nil
	}
	if errno != 0 {
		return nil, fmt.Errorf("host: epoll_pwait: %w", errno)
	}
	return events(e.out, e.raw[:n]), nil
}

func events(out []Event, raw []unix.EpollEvent) []Event {
	for i, r := range raw {
		out[i] = Event{Token: uint64(uint32(r.Fd)) | uint64(uint32(r.Pad))<<32, Ready: Ready(r.Events)}
	}
	return out[:len(raw)]
}

// Peek is like Wait(0), but stores the events in out, so any goroutine may call it.
func (e *Epoll) Peek(out *[16]Event) []Event {
	var raw [len(out)]unix.EpollEvent
	n, _, errno := unix.RawSyscall6(unix.SYS_EPOLL_PWAIT, uintptr(e.fd), uintptr(unsafe.Pointer(&raw)), uintptr(len(raw)), 0, 0, 0)
	if errno != 0 {
		return nil
	}
	return events(out[:], raw[:n])
}

// FD returns the descriptor of the instance, which can itself be polled.
func (e *Epoll) FD() int { return e.fd }

// Close closes the instance. No Wait may be running.
func (e *Epoll) Close() error {
	if e.fd < 0 {
		return nil
	}
	err := unix.Close(e.fd)
	e.fd = -1
	if err != nil {
		return fmt.Errorf("host: close of epoll: %w", err)
	}
	return nil
}

// blockInEpoll waits for events, and first gives the goroutine's P back to the runtime. An event loop never passes through Go's scheduler.
// If it kept its P, the runtime's monitor thread would take it away every 10 ms, and then wake about fifty times, often on a rank's core.
//
//go:nosplit
func blockInEpoll(fd int, events *unix.EpollEvent, size, ms uintptr) (n uintptr, errno syscall.Errno) {
	entersyscallblock()
	n, _, errno = syscall.RawSyscall6(unix.SYS_EPOLL_PWAIT, uintptr(fd), uintptr(unsafe.Pointer(events)), size, ms, 0, 0)
	exitsyscall()
	return n, errno
}

// Go has promised to keep these two for packages that link to them: see go.dev/issue/67401.

//go:linkname entersyscallblock runtime.entersyscallblock
func entersyscallblock()

//go:linkname exitsyscall runtime.exitsyscall
func exitsyscall()
