// Package pg provides process groups whose collective operations survive the failure of ranks.
//
// [Join] returns a [World], which is this process's membership. Its embedded [Group] has all ranks, and [Group.Sub] and [World.Named]
// create subgroups. All members of a group issue its operations in the same order. A blocking operation runs on the calling goroutine,
// and [Group.Start] issues one without waiting.
//
// When a rank is lost, the survivors agree on a new view and on a cut in each affected group. Operations up to the cut complete with the
// old members. The group's [Mode] says whether later ones are repeated over the survivors, or fail with [RankLost]. A replacement calls
// Join, and is admitted at the members' next [World.Boundary]. [World.Leave] takes a rank out in an orderly way.
//
// # Terms
//
//   - A world rank is a position in the world. The exported names call it a slot. A group rank is a position in one group.
//   - A member is a process that holds a rank. Its incarnation tells it from earlier holders of that rank.
//   - A view is the agreed set of members, and its epoch is its number. The exported names call a group's part of a view a version.
//   - A rank is active if it has a member.
//   - A joiner is a process that asks to become a member. The exported names call it a newcomer.
//   - A joiner is on probation for its first two steps between Boundaries, or its first 1,024 operations. A mismatch or deadlock
//     that it causes meanwhile evicts it, and fails no group.
//   - A staging buffer is the shared memory in which a rank publishes its data. Its size is Options.SlotBytes.
//
// # Implementation
//
// World and Group connect smaller types, each of which owns one piece of state. None of those refers back to a World or a Group,
// except to hold a list of groups. Two kinds of goroutine use them:
//
//   - The event loop, one for each world, runs the membership protocol (package fault), which calls worldHost. It installs views in the
//     viewHistory and the peerTable, adds groups to the groupDirectory, and runs the router and the housekeeper.
//   - A group's driver is whichever goroutine holds its progressLock: a caller, or the group's progress goroutine. It steps the
//     pipeline, which holds the operations in an opQueue and follows the installed epochs in a lossLog. Package collectives moves the data.
//
// Sends and receives bypass the driver, through the messenger. The admissionGate stops callers in a Boundary while a joiner is
// admitted. All parts share a process, and the parts of one group share a groupCore.
package pg
