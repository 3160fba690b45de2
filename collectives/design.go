package collectives

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// A control word is claimed in two steps. Several processes may create a group at once, and any may die meanwhile. Each first claims
// an entry, then looks for other claims, and only then assigns the entry. A dead process's claim is removed by whoever finds it.
// Rejected: a lock, whose holder may be stopped; plain hashing, where entries can never be freed; agreeing on the position, which a
// rank that joins on a host without members cannot look up.
//
// A decision includes its entry's generation. An evicted process that was stopped still maps the control words, and may be in the
// middle of a swap when it resumes. The entry may belong to another group by then. 16 bits of the word count its reuses, so that swap
// fails.
//
// The waiter flag is cleared after FUTEX_WAKE. A waker that cleared it first and was then descheduled would leave a peer asleep while
// others see no waiter. The flag is a counter, so a waker that was stopped for long cannot clear a later waiter's flag.
//
// Chunks are small. The reader then finds the data in a shared cache, and starts early. A 1 MiB broadcast between 2 ranks takes three
// times as long with 512 KiB chunks as with four of 128 KiB.
//
// Non-temporal stores are chosen by continuous measurement. Virtual cores move between caches. The same 1 MiB broadcast took 41 µs
// with ordinary stores and 80 µs with non-temporal ones, and minutes later 220 and 84 µs. Every 64th large copy tries the other kind
// (collectives/nontemporal.go). Rejected: choosing from sysfs, or once at Join.
//
// Single copy is tried on the program's own operations. process_vm_readv can be twice as slow as the staging buffers for one operation
// and a fifth faster for another, and no per-byte cost predicts which. The same trial decides whether results bypass the cache.
// Reductions never use it, because they would need scratch memory.
//
// All ranks use single copy, or none. A failed read then has one fallback, the staging buffers, whose code knows nothing about it. A
// rank that gives up withdraws its address and readers check again, so no third round is needed. The probe is a real system call. Set
// SERRY_CMA=off under a seccomp filter that kills the process, or if a rank serves its own input pages with userfaultfd, where its
// readers would block in the kernel if it were stopped.
//
// A large all_reduce takes two shots. Each rank reduces one share instead of everything, which halves the time for 1 MiB on 4 ranks.
// All ranks must share memory, and each publishes whether it does before completing its first operation of an epoch. The choice is
// then the same everywhere without a message. Rejected: the call's digest, where a difference fails the group; host names, because two
// processes on one host may have failed to share memory.
//
// Each chunk of reduce_scatter has a piece for every rank. In input order, one rank at a time would reduce while the others wait. This
// way it takes a third of the time of an all_reduce on 4 ranks.
//
// State exploration records each step of the production code once. From then on states are plain values
// (collectives/states_*_test.go). Rejected: rerunning the code from the start for each state, which does not finish for three ranks.
