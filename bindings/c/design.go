//go:build linux && cgo

package main

// Design decisions of the library and of the bindings over it, with their reasons. RATIONALE.md has those of the whole system.
//
// libserry gives Go's monitor thread (sysmon) 4 ms of timer slack. Otherwise the first call after a pause wakes that thread about fifty
// times, each time on a rank's core. One thread can give slack to another only by inheritance, so the library wraps its own pthread_create
// (bindings/c/guest.c). Rejected: slack for all of Go's threads, because the scheduler sleeps for microseconds; the file in /proc, which
// needs a privilege. Go programs are unaffected.
//
// Descriptors are marked with F_SETSIG. A forked child must close our sockets, and can take no lock, so it can only ask the kernel which
// they are. The mark belongs to the open file, and follows it through dup. Rejected: a list of descriptor numbers, which could make the
// child close one of the program's files.
//
// torch is an optional dependency. The command and the C library work without it, and pip must not replace a user's own build. An isolated
// build looks for torch in the target environment. Rejected: listing torch as a build requirement, which downloads gigabytes, often of
// another version.
//
// In the torch adapter, a group runs one collective at a time if their tensors are staged through host copies. A result that is still in a
// host copy holds back the next collective, as a CUDA stream would. That needs no overlap analysis, and costs contiguous CPU tensors one
// atomic load.
//
// The torch adapter translates the ranks of groups whose member lists are not sorted. The library keeps members in ascending order. The
// adapter permutes buffer descriptors and masks, and moves no data.
//
// A mooncake.pg rank announces its own deactivation with a confirmed message. Mooncake treats a deactivation as a view change and a crash
// as a failure, and all ranks must classify a departure alike. If one rank sees a loss early, its mask of active ranks changes at once, but
// the next collective still reports the loss on all ranks.
