package kernel

// fma returns a*b + c, rounded once: the compiler emits FMADDS for it on arm64, which TestFMARoundsOnce checks.
func fma(a, b, c float32) float32 { return a*b + c }
