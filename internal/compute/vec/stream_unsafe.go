package vec

import "unsafe"

// Stream is like Copy, but uses non-temporal stores, which bypass the caches, if the machine has them. It is for data that no core sharing
// this cache will read soon. dst and src must not overlap.
func Stream(dst, src []byte) {
	if useAsm && len(dst) == len(src) && len(dst) >= 256 {
		at := int(-uintptr(unsafe.Pointer(&dst[0])) & 63)
		copy(dst[:at], src)
		for len(dst)-at >= 128 {
			n := min(len(dst)-at, copyPiece) &^ 127
			streamLines(&dst[at], &src[at], n)
			at += n
		}
		dst, src = dst[at:], src[at:]
	}
	Copy(dst, src)
}

// ShouldStream reports whether n bytes of rows should be written with non-temporal stores, because they would be evicted from the caches
// before they are read.
func ShouldStream(n int) bool { return n >= 4<<20 && !slowStreaming }

// Move copies one piece of a larger set of rows, whose size is total bytes. It uses Stream or Copy, whichever is faster.
func Move(dst, src []byte, total int) {
	if len(dst) >= 1024 && ShouldStream(total) {
		Stream(dst, src)
	} else {
		Copy(dst, src)
	}
}
