package pg

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Members of a named group agree through each other's registers. They create the group at different times, but must all date it from
// one epoch. Each process keeps the first proposal it is offered. Each member visits all members in rank order and carries forward
// what it finds (pg/register.go). After the first survivor all carry the same proposal, so a death needs no recovery. The cost is one
// round trip per member. Rejected: a store, which dies with its host; a leader, whose successor must reconstruct what it said; a view
// change per group, which involves all ranks.
//
// Resume is local, so it acknowledges only what the program has been told of. Whether a later loss has arrived differs between ranks.
// One that acknowledged it would skip the failure that the others get, and run its next step together with their step after that. A
// loss that a query or an event has shown still counts when no collective has just failed, because programs resume after those too.
// Rejected: an agreement in Resume, which would wait for ranks that have no reason to call it.
//
// The largest timeout counts. torch's timeout is per process, so ranks may pass different ones. With the smallest, an impatient rank
// would evict one that was promised more time.
//
// A new rank's first Boundary is the one at which it joined. A step that begins with Boundary would otherwise count one more than the
// other ranks for ever. So a call before the first operation returns what that Boundary returned to the others. Rejected: asking every
// program to skip it.
//
// torchrun rounds need no round number. Each agent counts its own restarts, so the counts can differ within a round. A world needs
// every rank to start, so a torchrun worker that finds a started world whose members do not answer knows that it is from an earlier
// round, and replaces it. serry run restarts single ranks, and opts out with SERRY_LAUNCHED.
//
// A waiting rank moves itself off a crowded core. Two ranks on one core yield to each other and never sleep, so the kernel leaves them
// there for milliseconds; a small torch all_reduce then takes 60 to 80 µs instead of 15. The later rank removes the core from its
// affinity and restores it at once, unless other work wants the cores (SERRY_SPREAD=off disables this). It prefers a whole core that
// shares its last-level cache, and stays on the NUMA node that its segment prefers. The kernel may still move it; use numactl to
// prevent that. Ranks connected only by TCP go by how long their yields take. The topology logic is tested on sysfs trees recorded by
// the hwloc project (BSD licence, in device/topo/testdata), and has not been timed on such machines. Rejected: pinning ranks, which
// the program's threads would inherit.
//
// A rank does not yield if all ranks on its core wait in the same operation. The core would only be mid-switch when the last rank
// arrives. Together with reading the core number only every 16th operation, this takes a 4-rank barrier on 2 cores from 6.3 to 4.3 µs.
// Rejected, at 3% or less each: small data in the header's page, caching peers' progress, recording waits later.
