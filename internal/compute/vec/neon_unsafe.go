//go:build arm64 && !noasm

package vec

import "unsafe"

// Every arm64 processor has NEON. The NEON kernels have been tested only under qemu.
const useAsm, slowStreaming = true, false

// streamLines makes an ordinary copy. On arm64 a non-temporal store is only a hint, and its effect has not been measured.
func streamLines(d, s *byte, n int) { copy(unsafe.Slice(d, n), unsafe.Slice(s, n)) }
