// Package sim runs whole worlds of processes in one thread, driven by a seed. It runs the production code of pg, fault/agent, fault,
// collectives and device/stream on simulated hosts, memory, connections and clocks. The same seed gives the same run, down to the order of
// the accesses to shared memory.
//
// # What is simulated
//
// A process has up to three threads: the loop of its mesh, a caller that runs a program of operations, and a driver for asynchronous
// operations. Each is a coroutine, and only one runs at a time. A thread yields where it waits. It also yields at random before an access
// to a shared word, in the middle of a copy, and between two accesses to a board. Any other thread may then run, or a process may die. The
// processes of a host share its memory. A connection carries bytes between two stream links, and may delay them, break in the middle, or
// flip a bit. Each process has its own clock.
//
// In half of the worlds, one-sided reads follow RDMA's rules: a stopped process can be read, reads of a dead one fail only after a timeout,
// a refused read breaks its connection and holds up the others, and completions come late. In these worlds, links between hosts move to
// internal/transport/rdmapipe under traffic, and back to TCP when a rail fails.
//
// In some worlds on one host, each rank also queues steps of package lanes on a GPU, which runs on while the host does not.
//
// # What is not simulated
//
// The simulator leaves out how processes find each other (mesh's dialling, rendezvous, and pg.Join before its first request to a member),
// and how the goroutines of one process wait for each other. serry chaos tests those with real processes.
//
// # Kinds of worlds
//
// In a quarter of the worlds with several hosts, the ranks wait for a quorum. These worlds also have outages that
// heal, slow and lossy links, overlapping kills, and restarts on several hosts. An outage in which no host has a
// quorum must cost no rank, and the job must go on afterwards. The other worlds give up after 3/8 of the heartbeat
// limit. The simulator models what heartbeats report; serry chaos tests the heartbeats themselves.
//
// One world in four also runs steps of package ep under one of its three failure policies, and compares each output
// with a plain loop. Where hosts have several ranks, every second world does, most of them through relays.
// Their steps belong to three layers with different weights. In two thirds of them, established ranks also go out
// of step, are cancelled or panic (slips.go). A rank in the wrong layer may die while the others vote on it.
package sim
