//go:build linux

package host

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// keepNear asks the kernel to allocate the pages of a shared mapping on the calling thread's NUMA node, whichever thread reserves them
// later. Other nodes are used when that one is full. It does nothing if the user has set a memory policy (numactl). Errors are ignored,
// because they affect only speed.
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
