// Package collectives runs the operations of one group, and ensures that all survivors of a failure agree on each outcome. Programs
// normally use packages pg and ep instead.
//
// The package knows nothing of the membership protocol (package fault). Its caller gives a [Comm] the members of each [Version] of
// the group, and the cut at which the previous version ended. [Comm.Step] never waits for a peer: the caller steps an operation until
// it is [Blocked], and then calls [Comm.Sleep].
//
// # Terms
//
// Members and time:
//
//   - A rank is a position in the group. Exported names call a world rank a slot (Member.Slot, Config.Slots).
//   - A version is the set of members that the group has from one cut to the next. Its epoch identifies it.
//   - A cut is the last operation that completes with the members of the old version. Later ones are undone.
//   - A local member shares memory with this rank. Any other member is remote, and is reached by frames and one-sided reads.
//   - The driver is the goroutine that currently calls Step. The head is its oldest operation that has not completed.
//   - The event loop is the goroutine that delivers frames and installs versions.
//   - An attempt is the execution of an operation in one version. After a cut, the operation may have another attempt.
//
// Data:
//
//   - A contribution is the data that a rank puts into an operation. A part is the piece of it that goes to one rank.
//   - A chunk is the piece of a large contribution that is published at a time. In round k, every rank processes chunk k of each peer.
//     A column is the piece of a chunk that goes to one rank.
//   - An exchange is an all-to-all whose parts the caller writes and reads in place, in the callbacks Fill and Take. A pair is two
//     exchanges, a dispatch and a combine, that are decided together.
//   - ReduceScatter, Reduce, Gather and Scatter are the parted operations (parts.go).
//
// Shared memory (layout.go):
//
//   - An arena is the shared memory of a process. An area is the piece of it that belongs to one group. A block is a piece that is
//     allocated for data outside of any area. A page is committed if it has physical memory.
//   - A staging buffer is the piece of an area in which a rank publishes its contribution to one operation. Only its owner writes it.
//     Chunks pass through it in a ring. Exported names and messages call it a slot too (Shape.SlotBytes).
//   - A stamp is the epoch and sequence number that a word of a staging buffer refers to.
//   - A rank has arrived at an operation when it has published its call, and its peers need no further call from its program.
//   - A rank seals its staging buffer when the buffer holds everything that the peers still need from this rank.
//   - The control word is the one word per group and host that records the last decided operation.
//
// Between hosts:
//
//   - A rank exports memory by registering it, which gives a key with which peers can read it. Revoking the key fences the readers.
//   - An extent is a range of exported memory. A frame carries extents in place of large data, and the receiver reads the bytes.
//   - A schedule is an algorithm as a list of steps for one rank (package plan). It divides the data into blocks, and a value is the
//     input, partial sum or result for one of those. A wave is one pass of the schedule over a piece of each block. A lane holds the
//     state of one wave in progress.
//   - A stream is the frames that push a one-shot operation's large data to one rank. Its window is the start, which the receiver
//     buffers if it is late. A credit lets the sender go beyond the window.
//   - A relay passes the rows of an exchange on between remote and local members (relay.go).
//   - A gateway publishes, for its host, the frames that are the same for all its members (hosts.go). A summary is such a
//     frame. It stands for a rank's parts without rows.
//   - A message has landed if the transport wrote it straight into the output, where its receive was posted.
//
// # How an operation is decided
//
//  1. The rank waits until all members have completed the operation that last used the staging buffer. It then publishes its call
//     and its input there, and sends them to the remote members.
//  2. It waits until every member of the version has sealed, or has sent its part. If a call differs, the result is [Mismatch].
//  3. If there are remote members, the completion hop follows: each rank announces that it holds all that it needs, and waits for
//     the same announcement from all others. In a large group, one rank announces for its host.
//     A small operation skips the hop. Each rank instead retains the result, or the
//     whole inputs of all ranks (whole.go), until all have completed the operation, and forwards them to a survivor that lacks them.
//     Some GPU exchanges need the hop on one host too (common.hasHop), and so does a disputed dispatch (claim.go).
//  4. The rank records the sequence number that it is about to complete. It then advances the control word to that number with a
//     compare-and-swap, unless a local member has done so already. This is the decision.
//  5. It finishes the result, and reads the stamps of the local members again. If one has changed, this rank may have been evicted
//     and read reused memory, so it does not return the result.
//
// A view change closes the same control word ([Comm.CloseWord]) before it reads the progress of the host's members. Either the
// close comes first, and the decision fails, or the decision comes first. It then counts towards the cut, unless every rank that
// recorded the operation in step 4 is evicted.
//
// An operation therefore ends in one of two ways, and in the same way on all members of the next version. At or below the cut, it
// completes with the old members. Its data is still available, from the staging buffers of dead local members and by step 3. Above
// the cut, Step returns [Moved], and the caller repeats it in the next version ([Comm.Restart]) or fails it. A later view change
// may lower the cut, if all ranks that returned from an operation are lost too.
//
// # Data paths
//
// The Comm only orders and decides operations. Their data moves on one of four paths, behind one interface (path.go): staging
// buffers, a single copy within a host, a schedule between hosts, or a schedule on GPUs. Package plan chooses the algorithm.
package collectives
