package knob

import "time"

const prefix = "SERRY_"

// The knobs of serry.
var (
	Log = add(oneOf("SERRY_LOG", "warn", "debug", "info", "warn", "error", "off")).
		does("what is logged to stderr: info has each change of the members, and why it came")
	Rendezvous = add(text("SERRY_RENDEZVOUS", "")).
			does("where ranks find each other: a URL such as tcp://host:port, torch://host:port, file:///path")
	Peers = add(list("SERRY_PEERS", "")).
		does("invitations of members (World.Invite), separated by commas; one that lives is enough to join")
	Rejoin = add(integer("SERRY_REJOIN", "0", 0, 1<<30)).
		does("above 0 (how often this rank was started before): it only takes its place in the running group, also from a process that " +
			"lives, and never begins one; unset it does either, and the place must be free")
	Piped = add(boolean("SERRY_PIPED", "off")).
		does("the output goes to a launcher that may die: the rank then goes on, and what it prints is lost; set by serry run")
	Witness = add(text("SERRY_WITNESS", "")).
		does("what decides between two halves of the ranks, as the URL of an etcd that outlives either: etcd://host:2379,host2:2379; " +
			"unset: only the half with the lowest rank can go on; equal on all ranks")
	SocketIfname = add(text("SERRY_SOCKET_IFNAME", "")).or("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME").
			does("interfaces for tcp, in NCCL's syntax: prefixes separated by commas, ^ excludes them, = means the whole name; " +
			"unset: the route to the rendezvous")
	SocketDir = add(text("SERRY_SOCKET_DIR", "")).
			does("directory for unix sockets where processes of a host do not share a network namespace")
	ShmBytes = add(size("SERRY_SHM_BYTES", "", 1<<20, 1<<40)).
			does("caps the shared memory of each process: so much for groups and expert rows, and as much again for tensors; " +
			"unset: no cap, memory is committed as it is used")
	Links = add(oneOf("SERRY_LINKS", "auto", "auto", "shm", "tcp")).
		does("which links are used: auto (or shm) takes shared memory inside a host and tcp between hosts; tcp takes no shared memory")
	Plan = add(oneOf("SERRY_PLAN", "auto", "auto", "one-shot", "two-shot", "slices", "two-level", "pairwise", "doubling", "bruck", "binomial", "halving", "rabenseifner", "ring")).
		does("the algorithm for every operation that it can do (serry plan --list); auto: the cheapest by measured costs; equal on all ranks")
	AnyOrder = add(boolean("SERRY_ANY_ORDER", "off")).
			does("allows algorithms that sum in another order: all ranks get the same bits, but these depend on the hosts; equal on all ranks")
	Heartbeat = add(duration("SERRY_HEARTBEAT", "100ms", time.Millisecond, time.Minute)).
			does("how often each process tells the others that it lives")
	HeartbeatLimit = add(duration("SERRY_HEARTBEAT_LIMIT", "1s", 5*time.Millisecond, time.Hour)).
			does("silence after which a process of another host is suspected")
	RetainBytes = add(size("SERRY_RETAIN_BYTES", "64KiB", 0, 1<<30)).
			does("up to this size an operation's bytes are kept by copy for those who still miss them; equal on all ranks")
	Depth = add(integer("SERRY_DEPTH", "4", 1, 64)).
		does("operations of a group with bytes in flight at once; equal on all ranks")
	Tape = add(text("SERRY_TAPE", "")).
		does("directory where each process records the steps of the machine that decides who is a member, for serry replay")
	Metrics = add(address("SERRY_METRICS_ADDR")).
		does("host:port at which this process answers Prometheus (:9400, say): LOCAL_RANK is added to the port, 0 takes any free one " +
			"and logs it (info); unset: no metrics")
	FlightEntries = add(integer("SERRY_FR_BUFFER_SIZE", "2048", 0, 1<<20)).or("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE").
			does("how many operations of each group the flight recorder remembers, 64 bytes for each; 0: none")
	FlightDir = add(text("SERRY_FR_DIR", "")).
			does("directory where they are written after a failure; unset: serry-UID in the one for temporary files; off: nowhere")
	CMA = add(oneOf("SERRY_CMA", "auto", "auto", "off", "always", "any")).
		does("single copy inside a host (process_vm_readv): where it is faster, never, always; any: as auto, and all processes of the user may trace this one")
	Spread = add(boolean("SERRY_SPREAD", "on")).
		does("a thread that waits on a core which other ranks fill moves to a free one; its affinity stays what it was")
	CRC = add(boolean("SERRY_CRC", "on")).
		does("frames between hosts carry a checksum, if both sides want it")
	Streams = add(integer("SERRY_TCP_STREAMS", "0", 0, 16)).
		does("sockets of a TCP link once it has carried 8 MiB; 0: one, or four where that is measured to be faster")
	ZeroCopy = add(oneOf("SERRY_TCP_ZEROCOPY", "auto", "auto", "on", "off")).
			does("large messages go by MSG_ZEROCOPY, on links with checksums; auto: where a probe shows that it wins")
)

// What the Go runtime reads itself; here because it overrides what we would do.
var GoMaxProcs = add(integer("GOMAXPROCS", "", 1, 1<<20)).
	does("how many threads may run Go code at once; unset: the cores that may be used and 4 more, because a caller that waits holds one")

// What launchers set.
var (
	Rank = add(integer("RANK", "", 0, 1<<20)).
		does("rank of this process, set by the launcher")
	WorldSize = add(integer("WORLD_SIZE", "", 1, 1<<20)).
			does("number of processes, set by the launcher")
	LocalRank = add(integer("LOCAL_RANK", "", 0, 1<<20)).
			does("rank among the processes of this host, set by the launcher")
	LocalWorldSize = add(integer("LOCAL_WORLD_SIZE", "", 1, 1<<20)).
			does("number of processes on this host, set by the launcher")
	MasterAddr = add(text("MASTER_ADDR", "")).
			does("host of torch's store")
	MasterPort = add(integer("MASTER_PORT", "", 1, 65535)).
			does("port of torch's store")
	ElasticRunID = add(text("TORCHELASTIC_RUN_ID", "")).
			does("tells runs at one rendezvous apart: equal on all ranks of a run; set by torchrun and serry run")
	ElasticRestartCount = add(integer("TORCHELASTIC_RESTART_COUNT", "", 0, 1<<30)).
				does("how often torchrun has restarted the workers")
	ElasticMaxRestarts = add(integer("TORCHELASTIC_MAX_RESTARTS", "", 0, 1<<30)).
				does("how often torchrun will restart the workers")
	ElasticUseAgentStore = add(boolean("TORCHELASTIC_USE_AGENT_STORE", "")).
				does("the launcher hosts torch's store, no rank does")
)

// table holds the knobs in the order of their declaration.
var table []entry

func add[T any](k *Knob[T]) *Knob[T] {
	table = append(table, k)
	return k
}

func (k *Knob[T]) does(doc string) *Knob[T] {
	k.doc = doc
	return k
}

func (k *Knob[T]) or(aliases ...string) *Knob[T] {
	k.aliases = aliases
	return k
}
