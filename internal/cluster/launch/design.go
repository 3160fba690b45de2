package launch

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The launcher tags output by default, and ranks ignore SIGPIPE then. Untagged lines of several ranks cannot be told apart. If the
// launcher is killed, printing must not kill a member, so it sets SERRY_PIPED. --tag=false passes its own output to the ranks.
// Rejected: always ignoring the signal, which changes program | head; a separate reader process, which can die too.
//
// The launcher detects a job that cannot start from the ranks' status pages, not from the store. That works for any language and key
// prefix, and leaves programs alone that do not use serry or that form a smaller world.
//
// A new world needs every rank, so no launcher has to decide that a world has ended: the ranks do, from the rendezvous. That also
// works under other launchers, and keeps a rank that has spent minutes loading a model. Rejected for --stateless: a vote of the
// launchers, which would have to restart the waiting ranks to tell them.
//
// With RestartAll the launchers meet before each start, so that no new rank reads a checkpoint that an old one still writes.
//
// A repeated signal within 2 s (0.2 s for Ctrl-C) counts once. timeout and systemd signal both the process and its group.
