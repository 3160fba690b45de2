//go:build arm64 && !noasm

package vec

import "unsafe"

// Every arm64 processor has NEON. Its kernels have run under qemu only.
const useAsm, slowStreaming = true, false

// streamLines makes an ordinary copy. arm64 has only a hint for stores past the caches, whose effect has not been measured.
func streamLines(d, s *byte, n int) { copy(unsafe.Slice(d, n), unsafe.Slice(s, n)) }
