package host

// maxSpin limits one call of Spin, because assembly cannot be preempted and would delay the garbage collector. It amounts to about 15
// microseconds on the processors with the slowest PAUSE.
const maxSpin = 256

// Spin executes n PAUSE (amd64) or YIELD (arm64) instructions, at most 256 per call. This busy-waits without slowing the core's other
// hardware thread or the memory bus.
func Spin(n int) { spin(min(n, maxSpin)) }
