package launch

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The launcher tags output by default, because the untagged lines of several ranks cannot be told apart. The ranks then write to pipes.
// Printing must not kill a member after the launcher has been killed, so the launcher sets SERRY_PIPED, which makes the ranks ignore
// SIGPIPE. With --tag=false, the ranks inherit the launcher's own output. Rejected: always ignoring the signal, which changes the behavior
// of `program | head`; and a separate reader process, which can die too.
//
// The launcher detects a job that cannot start from the ranks' status pages, not from the store. That works for any language and key
// prefix, and does not affect programs that do not use serry or that form a smaller world.
//
// A new world needs every rank, so no launcher has to decide that a world has ended: the ranks learn that from the rendezvous. That also
// works under other launchers, and does not restart a rank that has spent minutes loading a model. Rejected for --stateless: a vote of the
// launchers, which would have to restart the waiting ranks to tell them the result.
//
// With RestartAll the launchers wait for each other before each start, so that no new rank reads a checkpoint that an old one still writes.
//
// A signal that is repeated within 2 s (0.2 s for Ctrl-C) counts once, because timeout(1) and systemd signal both the process and its
// group.
