//go:build linux

package cma

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Self returns the Token of this process.
func Self() (Token, error) { return self() }

var self = sync.OnceValues(func() (Token, error) {
	b, err := unix.Mmap(-1, 0, 8, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err == nil {
		err = unix.Madvise(b, unix.MADV_DONTFORK)
	}
	if err != nil {
		return Token{}, fmt.Errorf("cma: a page for the token: %w", err)
	}
	_, _ = rand.Read(b)
	return Token{Addr(b), binary.NativeEndian.Uint64(b)}, nil
})

// AllowAny lets every process of this user read and trace this one, where the Yama security module would allow only its ancestors.
func AllowAny() error {
	err := unix.Prctl(unix.PR_SET_PTRACER, unix.PR_SET_PTRACER_ANY, 0, 0, 0)
	if err != nil && !errors.Is(err, unix.EINVAL) { // EINVAL means that the kernel has no Yama
		return fmt.Errorf("cma: PR_SET_PTRACER: %w", err)
	}
	return nil
}

// readv reads the word at token into value, and the n bytes at addr into dst. It may block while the other process forks or unmaps memory.
func readv(pid int, token uint64, dst []byte, addr uint64) (value uint64, n int, errno syscall.Errno) {
	local := [2]unix.Iovec{{Base: (*byte)(unsafe.Pointer(&value)), Len: 8}, {Base: &dst[0]}}
	local[1].SetLen(len(dst))
	remote := [2]unix.RemoteIovec{{Base: uintptr(token), Len: 8}, {Base: uintptr(addr), Len: len(dst)}}
	r, _, errno := syscall.Syscall6(unix.SYS_PROCESS_VM_READV, uintptr(pid),
		uintptr(unsafe.Pointer(&local)), 2, uintptr(unsafe.Pointer(&remote)), 2, 0)
	return value, int(r) - 8, errno
}
