package gpu

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The host waits for the caller's stream. If our stream waited instead, a call that is given up would leave work queued that touches
// the caller's memory at any later time. As it is, our stream holds only work that ends.
//
// The pool's keys last for a version of the group. Importing or registering GPU memory is too slow to repeat for each operation.
// Revoking the keys when an operation is cut off still fences a reader that was evicted.
//
// Nothing is loaded or freed in a running step. The driver waits for the whole GPU in such calls, and holds the context's lock meanwhile,
// so that no other thread gets on either. Beside a kernel that waits for a peer, as NCCL's do, that is a deadlock which no timeout ends.
// Kernels are therefore loaded when a group, a buffer or a region is set up, and pinned memory is reused but never freed.
//
// Conversions in the kernels are integer code. The hardware's differ by architecture in their NaNs and saturation, and could not be
// compared with the CPU's without a GPU.
