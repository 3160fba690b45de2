//go:build (!amd64 && !arm64) || noasm

package host

// spin is the portable version of the assembly loop, without the PAUSE instruction.
func spin(n int) {
	for ; n > 0; n-- {
	}
}
