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
//   - A staging buffer is the shared memory in which a rank publishes its data. Its size is Options.SlotBytes.
//
// # Implementation
//
// Two kinds of goroutine share the state. The event loop, one for each world, runs the membership protocol (package fault), delivers
// frames and installs views. It reaches this package through worldHost. A group's driver is whichever goroutine holds its progressLock:
// a caller, or the group's progress goroutine. It steps the operations in the opQueue (package collectives moves the data), and applies
// the installed epochs through the lossLog.
//
// World.mu guards the viewHistory and the groupDirectory. The admissionGate stops callers in a Boundary for the event loop.
package pg
