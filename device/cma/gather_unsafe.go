//go:build linux

package cma

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// gather reads the word at token and then the ranges. The kernel stops at the first address that it cannot read.
func gather(pid int, token uint64, dst [][]byte, addrs []uint64) (value uint64, n int, errno syscall.Errno) {
	var local [MaxRanges + 1]unix.Iovec
	var remote [MaxRanges + 1]unix.RemoteIovec
	local[0] = unix.Iovec{Base: (*byte)(unsafe.Pointer(&value)), Len: 8}
	remote[0] = unix.RemoteIovec{Base: uintptr(token), Len: 8}
	ranges := 1
	for i, b := range dst {
		local[i+1].Base = unsafe.SliceData(b)
		local[i+1].SetLen(len(b))
		// The kernel pins each remote range separately, so adjacent ones are merged.
		if last := &remote[ranges-1]; i > 0 && last.Base+uintptr(last.Len) == uintptr(addrs[i]) {
			last.Len += len(b)
			continue
		}
		remote[ranges] = unix.RemoteIovec{Base: uintptr(addrs[i]), Len: len(b)}
		ranges++
	}
	r, _, errno := syscall.Syscall6(unix.SYS_PROCESS_VM_READV, uintptr(pid),
		uintptr(unsafe.Pointer(&local)), uintptr(len(dst)+1), uintptr(unsafe.Pointer(&remote)), uintptr(ranges), 0)
	return value, int(r) - 8, errno
}

// Permit is a Token of this process that can be withdrawn.
type Permit struct {
	Token
	page []byte
}

// NewPermit returns a Permit, which the caller must end with Withdraw or Free.
func NewPermit() (*Permit, error) {
	page, err := unix.Mmap(-1, 0, 8, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, fmt.Errorf("cma: a page for the token: %w", err)
	}
	_ = unix.Madvise(page, unix.MADV_DONTFORK)
	_, _ = rand.Read(page)
	return &Permit{Token{Addr(page), binary.NativeEndian.Uint64(page)}, page}, nil
}

// Withdraw makes every later read with this token fail before it has copied a byte. The address stays reserved until Free.
func (p *Permit) Withdraw() {
	_ = unix.Mprotect(p.page, unix.PROT_NONE)
	_ = unix.Madvise(p.page, unix.MADV_DONTNEED)
}

// Free releases the token's address. The reader must be known to have stopped.
func (p *Permit) Free() { _ = unix.Munmap(p.page) }
