package gpu

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The host waits for the caller's stream. If our stream waited instead, an abandoned call would leave queued work that could touch the
// caller's memory at any later time. With the wait on the host, our stream holds only work that is certain to finish.
//
// The keys of the pool's memory stay valid until the group's members change. Importing or registering GPU memory is too slow to repeat for
// each operation. The keys are revoked when a loss interrupts an operation, which still fences off an evicted reader.
//
// Nothing is loaded or freed during a step. In such calls the driver waits for all work on the GPU, and holds the context's lock meanwhile,
// which blocks all other threads. If a running kernel waits for a peer, as NCCL's kernels do, the result is a deadlock that no timeout
// ends. Kernels are therefore loaded when a group, a buffer or a region is set up, and pinned memory is reused but never freed.
//
// The kernels convert between floating-point types with integer code. The hardware's conversions treat NaNs and saturation differently on
// different architectures, and could not be compared with the CPU's results without a GPU.
