// Package lanes runs the low-latency dispatch and combine of one host in kernels, so that a step needs no host
// and can be part of a full CUDA graph. It has not run on a GPU.
// It serves the bindings and the command, and its API may change in any release.
//
// A lane alternates dispatches and combines, which it numbers. A [Buffer] has two, for overlapping batches. Each
// half of a step puts its rows into the lane's outbox, and seals that. A gate of one thread then waits for the
// peers' seals, and the next kernel reads their outboxes. A seal also proves that its owner has read the previous
// half, so there are no acknowledgements.
//
// # The cut
//
// To package fault, each lane is a group. The gate and the event loop share a page of pinned memory:
//
//	gate, for operation s                          event loop
//	1. set = the ranks r with s <= last[r]         Close:   control = closed; then read completing
//	2. wait until each has sealed s                Install: last[lost] = cut; then control = a new view
//	3. completing = s; fence; load control
//	4. the known view: s is decided
//	   closed: wait; a new view: go to 1
//
// Either the gate sees that the lane is closed, or the host sees s. So no survivor has passed the cut, however
// many graphs are queued. Up to the cut, some survivor has seen all seals, and the mappings keep a dead rank's
// outbox alive. The event loop makes no CUDA call.
//
// # Sessions
//
// A [Session] is a fixed set of processes, which only losses shrink. A [Link] forms the sessions of one process
// group. A lane asks its host for a session in its first dispatch, and after a join or a change of mask. The
// answer is the address of a page, so it needs no new capture.
//
// Whatever a gate waits for needs neither the program's threads nor a CUDA call: loading a kernel waits for the GPU,
// and holds the driver's lock, and often Python's. A goroutine of the Buffer answers, and a [Router] chooses the
// link. The call that admits a rank maps its memory, with [Buffer.MapMembers].
//
// A lane leaves a session between two steps, without waiting. A slow peer can still finish its last sum, because
// each source has its own room for results and its own copy of the last seal. Seals name their session, which
// fences a predecessor. So does each room: a predecessor that has stalled past its last gate checks that name
// after it has read the results, and goes out if they may be for its replacement.
//
// # Going out
//
// A gate never masks a peer by itself. It goes out if a peer has dropped it, if its host says so, if the program
// has made a mistake, or after twice the timeout plus 10 s. It then withdraws its seal. Later kernels leave the
// outbox alone, give zeros, and mask all ranks, until [Buffer.Reset]. That waits for the peers that may still
// gather the lane's tokens. If dispatches go on for 10 s without a reset, the host logs why, and makes the next gate trap.
//
// The folder model has the protocol for spin. The orderings are described beside the kernels.
//
// # Tests
//
//   - The protocol, with joins and changes of mask: spin searches model/lane.pml exhaustively, and finds each of its
//     mutations. serry sim runs the real membership code under GPUs that are ahead of their hosts.
//   - Races between the threads of a kernel: a test tracks every byte of a step with an H100's grids. It also counts
//     the fences.
//   - The fences: the litmus tests and arguments in internal/compute/gpu/kernels/litmus, and a check of the PTX. The
//     simulated driver is no evidence for them.
//   - The bits, and kills, stops and evictions: real processes run the shipped PTX on the simulated driver, with
//     several replays queued. After a replay they load a kernel with the GIL held.
//   - vLLM and SGLang: their own dispatcher classes run there, in full graphs with two batches. The whole engines
//     have not run.
package lanes
