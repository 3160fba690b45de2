package vec

import "unsafe"

// Stream is Copy with stores that go past the caches, where the machine has such: for bytes that no core of this cache reads
// soon. dst and src do not overlap.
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

// StreamsFaster reports whether stores past the caches are worth using on this machine.
func StreamsFaster() bool { return !slowStreaming }

// ShouldStream reports whether n bytes of rows are better written past the caches, because they would be evicted before
// they are read.
func ShouldStream(n int) bool { return n >= 4<<20 && !slowStreaming }

// Move is Stream or Copy, whichever is better for a piece of total bytes of rows.
func Move(dst, src []byte, total int) {
	if len(dst) >= 1024 && ShouldStream(total) {
		Stream(dst, src)
	} else {
		Copy(dst, src)
	}
}
