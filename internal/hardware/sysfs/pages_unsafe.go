//go:build linux

package sysfs

import (
	"os"
	"runtime"
	"slices"
	"unsafe"

	"golang.org/x/sys/unix"
)

// samples is the number of pages that NodesOf examines.
const samples = 8

// NodesOf returns the NUMA nodes of a few evenly spaced pages of b. It returns none if those pages have not been touched yet,
// or if a seccomp profile forbids move_pages. It neither moves nor touches a page.
func NodesOf(b []byte) (nodes []int) {
	if len(b) == 0 {
		return nil
	}
	var pages [samples]uintptr
	var status [samples]int32
	for i := range pages {
		pages[i] = uintptr(unsafe.Pointer(&b[len(b)/(2*samples)*(2*i+1)])) &^ uintptr(os.Getpagesize()-1)
	}
	_, _, errno := unix.Syscall6(unix.SYS_MOVE_PAGES, 0, samples, uintptr(unsafe.Pointer(&pages)), 0, uintptr(unsafe.Pointer(&status)), 0)
	runtime.KeepAlive(b)
	for _, node := range status {
		if errno == 0 && node >= 0 && !slices.Contains(nodes, int(node)) {
			nodes = append(nodes, int(node))
		}
	}
	return nodes
}
