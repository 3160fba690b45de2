//go:build linux

package host

import (
	"bytes"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Core returns the core that the calling thread runs on, or -1 if that is unknown.
func Core() int {
	var core uint32
	if _, _, e := unix.RawSyscall(unix.SYS_GETCPU, uintptr(unsafe.Pointer(&core)), 0, 0); e != 0 {
		return -1
	}
	return int(core)
}

var loadavg = []byte("/proc/loadavg\x00")

// Runnable returns the number of threads on the host that are running or ready to run, or 0 if that is unknown. It allocates nothing.
func Runnable() (n int) {
	fd, _, e := unix.RawSyscall(unix.SYS_OPENAT, 0, uintptr(unsafe.Pointer(&loadavg[0])), unix.O_RDONLY|unix.O_CLOEXEC)
	if e != 0 {
		return 0
	}
	var text [128]byte // "0.20 0.18 0.12 1/80 11206"
	_, _, _ = unix.RawSyscall(unix.SYS_READ, fd, uintptr(unsafe.Pointer(&text[0])), uintptr(len(text)))
	_, _, _ = unix.RawSyscall(unix.SYS_CLOSE, fd, 0, 0)
	end := max(bytes.IndexByte(text[:], '/'), 0)
	for _, c := range text[bytes.LastIndexByte(text[:end], ' ')+1 : end] {
		n = 10*n + int(c-'0')
	}
	return n
}

// Avoid moves the calling thread to a core that is not in cores, and reports whether its affinity mask allowed that. The mask is restored
// afterwards.
func Avoid(cores []int) bool {
	return confined(func(s unix.CPUSet) unix.CPUSet {
		for _, c := range cores {
			s.Clear(c)
		}
		return s
	}, func() {})
}

// Allowed lists the cores that the calling thread may use.
func Allowed() (cores []int) {
	var s unix.CPUSet
	_ = unix.SchedGetaffinity(0, &s)
	for c, n := 0, s.Count(); len(cores) < n; c++ {
		if s.IsSet(c) {
			cores = append(cores, c)
		}
	}
	return cores
}

// On calls f on the given core, if the calling thread may use that core, and reports whether it did.
func On(core int, f func()) bool {
	return confined(func(s unix.CPUSet) (one unix.CPUSet) {
		if s.IsSet(core) {
			one.Set(core)
		}
		return one
	}, f)
}

// confined calls f with the thread's affinity narrowed to the set that choose returns, and then restores it. It returns false without
// calling f if that set is empty or cannot be applied.
func confined(choose func(unix.CPUSet) unix.CPUSet, f func()) bool {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var before, all, now unix.CPUSet
	if unix.SchedGetaffinity(0, &before) != nil {
		return false
	}
	if chosen := choose(before); chosen.Count() == 0 || unix.SchedSetaffinity(0, &chosen) != nil {
		return false
	}
	f()
	// The kernel remembers an explicit mask. A thread that had none must keep following its cpuset, even if that grows later, so first try
	// the mask of all CPUs, and restore the old one only if the result differs.
	all.Fill()
	if unix.SchedSetaffinity(0, &all) != nil || unix.SchedGetaffinity(0, &now) != nil || now != before {
		_ = unix.SchedSetaffinity(0, &before)
	}
	return true
}
