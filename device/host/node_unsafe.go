//go:build linux

package host

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// keepNear asks that pages of a shared mapping come from the NUMA node of the calling thread, whichever thread reserves them
// later; from others when that is full. A policy of the user's (numactl) stays, and a refusal changes speed only.
func keepNear(mem []byte) {
	t := Topology()
	node := t.CPU(Core()).Node
	var mask [16]uint64
	if len(t.Nodes()) < 2 || node < 0 || node >= 64*len(mask) {
		return
	}
	var policy int32
	if _, _, e := unix.Syscall6(unix.SYS_GET_MEMPOLICY, uintptr(unsafe.Pointer(&policy)), 0, 0, 0, 0, 0); e != 0 || policy != unix.MPOL_DEFAULT {
		return
	}
	mask[node/64] = 1 << (node % 64)
	_, _, _ = unix.Syscall6(unix.SYS_MBIND, uintptr(unsafe.Pointer(&mem[0])), uintptr(len(mem)), unix.MPOL_PREFERRED,
		uintptr(unsafe.Pointer(&mask)), uintptr(64*len(mask)+1), 0)
}
