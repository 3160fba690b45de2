// Package lanes runs the low-latency dispatch and combine of one host in kernels, so that a step needs no host
// and can be part of a full CUDA graph. docs/design/gpu-kernels.md says on which hardware it has run.
// It serves the bindings and the command, and its API may change in any release.
//
// A lane alternates dispatches and combines, which it numbers. A [Buffer] has two, for overlapping batches. Each
// half of a step is one launch. Its first blocks put the rows into the lane's outbox, its leader seals the
// operation, and its last blocks wait at a gate for the peers, and read their outboxes. A seal also proves that
// its owner has read the previous half, so there are no acknowledgements.
//
// # Seals
//
// A seal is one word of GPU memory, with the last operation of its rank. It alone decides whether the rank takes part:
//
//	owner, for operation s                       a peer that has waited for a millisecond
//	1. stage the rows; fence                     1. read from its host's page which ranks are lost
//	2. swap the seal from s-1 to s,              2. close their seals, by compare-and-swap
//	   or go out if it is closed                 3. a rank whose seal has s or s+1 takes part,
//	3. push a flag to each peer                     and one that was closed before s is masked
//
// A closed seal keeps its operation, so all survivors read the same last operation, however many graphs are queued. The
// mappings keep a dead rank's outbox alive. Flags only spare the peers from polling remote memory: a flag proves a
// seal, but it may never come, or be overwritten by a predecessor's.
//
// To package fault, each lane is a group. The hosts agree on who is lost, but on no cut, and the event loop makes no
// CUDA call. A lane tells its host how far it has come only while it waits long, or after a waiting peer has asked
// it to, with a bit in its seal. That is all that the search for a late rank needs.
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
// each source has its own room for results, and each session its own seal. Flags name their session, which
// fences a predecessor. So does each room: a predecessor that has stalled past its last gate checks that name
// after it has read the results, and goes out if they may be for its replacement.
//
// # Going out
//
// A gate never masks a peer on a timeout. It goes out if its own seal is closed, if the program has made a
// mistake, or if the other lane is out. A long wait also ends if the host says so, or after twice the timeout plus
// 10 s. Later kernels leave the outbox alone, give zeros, and mask all ranks, until [Buffer.Reset]. That waits for
// the peers that still need the lane's tokens.
// If dispatches go on for 10 s without a reset, the host logs why, and makes the next gate trap.
//
// # Tests
//
//   - The protocol, with joins and changes of mask: spin searches model/lane.pml exhaustively, and finds each of its
//     mutations. The model has one lane and one thread for each rank, and never enters a session twice.
//     serry sim runs the real membership code under GPUs that are ahead of their hosts.
//   - Races between the threads of a launch: the simulated driver tracks every byte of a step with an H200's grids.
//   - The fences: the arguments in internal/compute/gpu/kernels/ORDERING.md, and a check of the PTX. The simulated
//     driver is no evidence for their scope.
//   - The dependent trips to a peer: scripts/ptx.py counts them in the machine code.
//   - The bits, and kills, stops and evictions: real processes run the shipped PTX, with several replays queued.
//     After a replay they load a kernel with the GIL held.
//   - vLLM and SGLang: their own dispatcher classes run on the simulated driver, in full graphs with two batches.
//     The whole engines have not run.
package lanes
