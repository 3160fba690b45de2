// Package fault is the membership protocol. It decides which processes are members of a world, and at which operation each group
// switches from the old members to the new ones. Programs normally use packages pg and ep instead.
//
// [Machine] is a pure state machine, without a clock, goroutine, lock or I/O. Its driver, package agent, passes it events and carries
// out the effects that it returns. The same events at the same times give the same effects, so a run can be recorded and replayed
// ([Tape]).
//
// # Terms
//
//   - A rank is a position in the world. The exported names call it a slot.
//   - A member is a process that holds a rank. Its incarnation tells it from earlier holders of that rank.
//   - A view is the agreed set of members, and its epoch is its number.
//   - A host is a machine. Members of one host share memory, and its kernel tells them of each other's deaths.
//   - A group is a set of ranks with one numbered sequence of operations.
//   - A member's progress in a group is the last operation from which it may have returned.
//   - A cut is the last operation of a group that completes with the old members.
//   - A joiner is a process that asks to become a member. An admission is a view change that adds joiners.
//   - The driver is the code that runs a Machine. The caller is the program's goroutine that issues operations.
//   - A Boundary is a point in the program at which joiners may be admitted (pg.World.Boundary).
//   - A neighbour is another member on the same host.
//   - A member is silent if its heartbeats have stopped. A neighbour vouches for a silent member by confirming that it is alive.
//   - The leader is the lowest rank that a member does not suspect. It is the preferred proposer, and has no other authority.
//
// # A view change
//
// The members of view e choose view e+1 with one instance of Paxos. Every member is an acceptor, and any member may propose.
//
//	suspecting member        proposer                 acceptors
//	     |---- reports -------->|                         |
//	     |                      |---- prepare ----------->|   close the groups of the suspects
//	     |                      |<--- promise ------------|   with any accepted value, and the progress in those groups
//	     |                      |---- accept(value) ----->|
//	     |                      |<--- accepted -----------|
//	     |<---------------------|---- commit(value) ----->|   install the view, and reopen the groups
//
// The [Value] says which members stay and which join, and has a [Cut] for each affected group. It carries the difference between
// the views rather than the member list, because each member receives it three times, and the addresses of 1,024 ranks take 200 KB.
//
// As always in Paxos, a proposer that learns of an accepted value must propose that one. Its own goal then waits for the next epoch.
// The leader takes over from a proposer that it suspects. Any other takeover waits for HeartbeatLimit without a sign of the ballot.
// A member that has missed a commit receives it in answer to any message that it sends from an older epoch.
//
// # Why the cut is safe
//
// When a rank dies during an operation, some survivors may have returned with its contribution, while others are still waiting. All
// survivors must end up with the same result. Four rules ensure that:
//
//  1. An acceptor closes the affected groups before it promises. A closed group decides no further operation, so the progress in the
//     promise is final. Members of one host close a group for each other, so a stopped member cannot advance either.
//  2. A proposer needs the progress of every member that stays, not only of a quorum. It comes from the member's own promise, or from
//     that of a live member on its host. A member whose progress stays unknown for HeartbeatLimit is evicted too, by a new ballot.
//  3. The cut is the highest of these. No survivor has returned from a later operation, so all of them can repeat or fail those alike.
//     Some survivor may have returned from each operation up to the cut. Package collectives keeps the data of such an operation
//     available until all members have completed it, so the others can get the same result.
//  4. A closed group is reopened only when a view is installed. Until then, the value of any earlier ballot may still be chosen.
//
// The progress of an evicted member does not count, so its last results may differ from the survivors' and must be discarded. In a
// group on one host, a survivor may report a dead member's last completed operation as its own progress. That is safe, because all
// data of that operation is still in shared memory.
//
// A later view change may lower a cut, if the only members that returned from its last operations have been lost too. Rule 3 then
// still holds for the members that remain.
//
// # Quorums and proxy votes
//
// A quorum is more than half of view e, or exactly half including its lowest rank. Dead members still count towards that total,
// because one of them may have been part of a quorum that chose a value.
//
// A view change must nevertheless be possible when most processes of a host die at once. So each acceptor keeps its state in shared
// memory that outlives it, the [Board]. When the kernel has proved a member dead, any live member of its host reads that state and
// votes as its proxy. Each acceptor writes the Board before it reads it, so of two proxies for one dead member, at least one sees the
// other's vote. Two quorums therefore still share a vote.
//
// # The witness
//
// With Config.Witness, one more acceptor exists outside of the world: a register with compare-and-set (package witness). A quorum is
// then more than half of the members, or exactly half plus the witness. The lowest rank has no special role. A proposer asks the
// witness only when a phase has exactly half of the votes and can expect no more.
//
//	proposer of a half                               witness
//	     |---- set promised = b ------------------------>|   after exactly half have promised
//	     |<--- contents ---------------------------------|
//	     |---- set accepted = (b, value) --------------->|   after exactly half have accepted
//	     |<--- contents ---------------------------------|   if they show b, the value is chosen
//
// The register holds a full acceptor state, and not just which half came first: that half's proposer may die before anyone else knows
// the value. The witness accepts last, so a value in the register is chosen, and a proposer that finds one installs it at once. If
// the half that chose it is lost afterwards, the other half cannot continue, because the first may have acted on the value.
//
// The contents only increase, so they identify a vote. An answer may therefore be late, repeated or lost. A request that arrives after
// its sender's death either fails or is a vote for an old ballot.
//
// One register serves all epochs. A proposer of epoch e has installed view e, so it may overwrite the votes of earlier epochs. A
// proposer that finds a later epoch gets no vote, as if the witness had crashed. Only the founder creates the register, so if it is
// removed or expires, a half stops at worst.
//
// # Evidence
//
// A death that the kernel or the member's host reports leads to an eviction at once. Silence does so only if no member on the silent
// one's host responds, and no other member hears it. If two live members cannot reach each other, the one with fewer working links is
// evicted. Time during which this process was stopped counts against no other member.
//
// The timeout of an operation evicts nobody by itself. The machine follows the wait-for graph to the rank that is late, or to a cycle,
// which is a deadlock and fails the groups in it. If another thread has used a group since a wait began, that wait is part of a cycle
// only once the group's own operation has timed out too. Thread IDs would not tell this, since goroutines and thread pools do not keep
// them from call to call.
//
// Membership messages share their links with data. While a link drains, an answer gets more time, up to 30 heartbeat limits. A
// priority queue would not help, because it cannot overtake the kernel's buffers.
//
// # Outages
//
// A member without a quorum waits, since no view can change meanwhile. It ends with [NoQuorum] after QuorumTimeout, when the timeout of
// an operation expires, or when so many hosts have no running member that no quorum can return. Silence evicts nobody during the
// wait, nor for a grace period after it, in which the other links can come back.
//
// # Admission
//
// Joiners enter only when all members have waited in the same Boundary, with all of their operations complete. A caller may give up
// that wait after its promise, but its groups are closed by then. No operation therefore has two sets of contributors.
//
//	joiner                leader                      members
//	  |---- Join ----------->|                           |   sent to any member, which forwards it; repeated until answered
//	  |                      |---- holdRequest --------->|   stop the caller in its next Boundary
//	  |                      |<--- boundaryCount --------|   the number of Boundaries that it has entered
//	  |                      |---- holdAt(B) ----------->|   B is the highest count plus one
//	  |                      |<--- holdReady ------------|   the caller waits in B
//	  |                      |---- prepare ... commit ---|   needs the promise of every member, given only while it waits in B
//	  |<--- Welcome ---------|---------------------------|   from a few members; the first one counts
//
// Another view change, a joiner that stops asking, or a member that does not arrive ends the attempt, and the leader tries again later.
// A member with steps in flight passes B ([Busy]), and the leader chooses the next Boundary.
// If a joiner asks for a rank that has a member, an ordinary view change evicts that member first.
//
// # Probation
//
// A joiner is on probation for as long as its driver says so ([Caller]). All other members are established. Nobody keeps a copy of that
// state: a member that needs it asks, and a view change makes the outcome the same for all. If the established members agree among
// themselves, a joiner's mistake leads to its eviction ([CauseProbation]) and fails no group. A mismatched or deadlocked operation is
// decided nowhere, so it lies above the cut, and the survivors repeat or fail it as after any loss.
//
//   - A member that finds a mismatch ([Mismatched]) asks the group's members what they have called. It waits for all calls, or for
//     six AskTimeouts and one established member's call. The joiners that differ from the established members are evicted. In a group
//     of joiners only, the first one stands in for those. If established members differ, the group fails, also the world's.
//   - A joiner that waits follows the wait-for graph every AskTimeout, and more rarely if HeartbeatLimit is long or the answers are slow.
//     It asks for its own eviction if it has been deadlocked for
//     six AskTimeouts, and the others would not be without it. It does not if a member calls from several threads, if frames of an
//     awaited message arrive, or if a wait ends by itself. This search finds nobody late.
//   - If a timeout reveals a cycle, and the established members have none of their own, the joiners that close it are evicted.
//     If several joiners could be blamed, all members are asked for their calls. One that differs from an established member is chosen.
//   - If an operation times out that only joiners have called, they are evicted, and not the established members that are idle.
//
// # Steps of experts
//
// Ranks are interchangeable in a step, so most established members may evict the others ([CauseOutOfStep]). The driver counts the votes
// of a dispatch itself. For a deadlock that involves a step, the machine asks the members of the step's group where they are, and then
// whether an expert needs the minority. Without a majority, or if one does, the deadlock fails its groups.
//
// # What a driver must guarantee
//
//   - For a member of this host, it reports [Died] only when no thread of that process can write the Board or send any more.
//   - It answers [Close] with [Closed] as the very next event. Close may name groups that this process is not in. The driver reports
//     what the host's shared memory shows of those, or leaves them out.
//   - It reports [Created] before the group can decide an operation here. Created.Epoch is the epoch in which the creating operation
//     completed, which is equal on all members. The current epoch may not be.
//   - It tells an evicted process that connects again of its eviction ([Disowned]). That process would otherwise take the members for
//     silent, and wait for a quorum.
//   - It stops after [Evicted], [Left] or [NoQuorum].
//
// Any process may reopen a control word that was closed in an earlier epoch, because that view change is complete.
package fault
