package vec

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Reductions are in generated assembly. Go's compiler does not vectorize: summing 1 MiB from 2 ranks takes 150 µs in f32 and 700 µs in
// bf16, against 33 and 35 µs for the kernels, which are limited by memory. They read up to 8 ranks per pass. AVX-512 is used only for
// bf16 and f16, where it takes 0.6 of the time of AVX2 on cached data. Prefetching gains nothing. avo generates all types from one
// program. Products, bitwise reductions and the i64 average are rare and stay in Go. Rejected: C, because the kernels must work
// without cgo; GOEXPERIMENT=simd, which every importing program would have to set.
//
// avo knows only x86, so the program in _neon writes the NEON kernels. Go's assembler lacks NEON's floating-point instructions, which are
// therefore emitted as words. bf16 is rounded with integers, because older processors have no instruction for that.
//
// An f8 e4m3fn sum saturates. The type has no infinity, so overflow gives 448 or NaN, and a NaN spoils everything computed from it.
// e5m2 overflows to infinity, like f16. Both are summed in f32, so only the result can overflow.

//go:generate go run ./_neon
