package knob

import "time"

const prefix = "SERRY_"

// The knobs of serry.
var (
	Log = add(oneOf("SERRY_LOG", "warn", "debug", "info", "warn", "error", "off")).
		does("Log level on stderr. At info, every membership change is logged with its cause.")
	Rendezvous = add(text("SERRY_RENDEZVOUS", "")).
			does("URL of the store where ranks find each other: tcp://host:port, torch://host:port or file:///path. " +
			"If unset, MASTER_ADDR and MASTER_PORT are used.")
	Secret = add(text("SERRY_SECRET", "")).hidden().
		does("Shared secret that authenticates every connection between ranks, and between transfer engines. It is never sent or stored. " +
			"Use a long random string, the same in all of them.")
	SecretFile = add(text("SERRY_SECRET_FILE", "")).hidden().
			does("File that replaces SERRY_SECRET, so that the secret can change while processes run. It has one secret on each line. " +
			"A process uses the first, accepts all, and reads the file again every second.")
	Encrypt = add(boolean("SERRY_ENCRYPT", "off")).
		does("Encrypts the TCP traffic of the store, transfers and weight updates, with TLS 1.3 and keys derived from the secret. " +
			"Needs a secret of 32 characters or more, and must be the same in all peers. Collectives, RDMA and the rendezvous stay unencrypted.")
	Peers = add(list("SERRY_PEERS", "")).hidden().
		does("Comma-separated invitations (World.Invite) of running ranks. One live rank is enough to join without a rendezvous.")
	Rejoin = add(counter("SERRY_REJOIN", "0")).
		does("If on or above 0, this process only joins a running world, and replaces the process that holds its rank even if that is alive. " +
			"Otherwise it joins if its rank is free, or starts a new world if none is running. serry run sets it to the restart count.")
	Launched = add(boolean("SERRY_LAUNCHED", "off")).
			does("Set by serry run: ranks restart one at a time, so a restarted rank joins the running world. Under torchrun it starts a new one.")
	LauncherSocket = add(text("SERRY_LAUNCHER_SOCKET", "")).
			does("Set by serry run: a Unix socket through which the launcher notices a rank's exit, and learns which other hosts to tell.")
	Piped = add(boolean("SERRY_PIPED", "off")).
		does("Set by serry run: output goes through the launcher. If the launcher dies, the rank ignores SIGPIPE and keeps running.")
	Stateless = add(boolean("SERRY_STATELESS", "off")).
			does("Set by serry run --stateless: when every rank is waiting to be admitted and reaches no member, the ranks start a new world, " +
			"without proof that the old one has ended. Must be on for all ranks.")
	SizeRange = add(sizeRange("SERRY_SIZE_RANGE", 1024)).
			does("Set by serry run --nnodes MIN:MAX, in ranks: the world starts with the first number, and may grow to the second. " +
			"No drain takes it below the first.")
	JoinReport = add(text("SERRY_JOIN_REPORT", "")).
			does("Set by serry run: the file in which a rank tells the launcher how its join went.")
	Python = add(text("SERRY_PYTHON", "python3")).or("PYTHON_EXEC").
		does("Python interpreter with which serry run starts a .py script or a module. The pip-installed command defaults to its own.")
	OnFailure = add(oneOf("SERRY_ON_FAILURE", "", "stop", "raise", "continue")).
			does("What the loss of a rank does in a torch process group whose program passes no on_failure. stop keeps the group failed, " +
			"raise fails one collective, and continue fails none. If unset, the groups of a DeviceMesh stop, and the others raise. " +
			"The groups of a sharded model always stop.")
	Witness = add(text("SERRY_WITNESS", "")).
		does("URL of an etcd that breaks the tie when exactly half of the ranks are lost: etcd://host:2379,host2:2379. " +
			"If unset, only the half with the lowest rank can continue. Must be the same on all ranks.")
	SocketIfname = add(text("SERRY_SOCKET_IFNAME", "")).or("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME").
			does("Network interface or local address for TCP links. Takes NCCL's syntax: comma-separated name prefixes, " +
			"a leading ^ to exclude them, a leading = for exact names. If unset, the route to the rendezvous decides.")
	SocketDir = add(text("SERRY_SOCKET_DIR", "")).
			does("Directory for Unix sockets. Lets containers of one host share memory when they do not share a network namespace.")
	ShmBytes = add(size("SERRY_SHM_BYTES", "", 1<<20, 1<<40)).
			does("Cap on the shared memory of each process: this much for groups and expert rows, and the same again for tensors. " +
			"If unset, there is no cap and memory is committed as it is used.")
	Links = add(oneOf("SERRY_LINKS", "auto", "auto", "shm", "tcp", "rdma")).
		does("Transport. auto and shm use shared memory within a host. Between hosts they use RDMA if both have it, else TCP. " +
			"tcp sends all data over TCP. rdma requires RDMA, and uses it within a host too.")
	Topology = add(text("SERRY_TOPOLOGY", "")).or("MC_CUSTOM_TOPO_JSON").
			does("Topology file in Mooncake's format, or the JSON itself: the preferred RDMA devices for each memory location. " +
			"If unset, the closest devices are preferred (see serry topo).")
	Plan = add(oneOf("SERRY_PLAN", "auto", "auto", "one-shot", "two-shot", "slices", "two-level", "pairwise", "doubling", "bruck", "binomial", "halving", "rabenseifner", "ring")).
		does("Forces an algorithm for every operation that it supports (see serry plan --list). " +
			"auto picks the cheapest by measured costs. Must be the same on all ranks.")
	AnyOrder = add(boolean("SERRY_ANY_ORDER", "off")).
			does("Allows algorithms that change the order of summation. All ranks still get identical results, " +
			"but the bits depend on how ranks are placed on hosts. Must be the same on all ranks.")
	Heartbeat = add(duration("SERRY_HEARTBEAT", "100ms", time.Millisecond, time.Minute)).
			does("Interval between heartbeats to other hosts. If it is not set, it is a tenth of SERRY_HEARTBEAT_LIMIT, and at most 5s. " +
			"It must be at most half of that limit. A link to a rank with a shorter limit beats at a tenth of that.")
	HeartbeatLimit = add(duration("SERRY_HEARTBEAT_LIMIT", "1s", 5*time.Millisecond, time.Hour)).
			does("A rank on another host is suspected to have failed after this long without a heartbeat.")
	MinSize = add(integer("SERRY_MIN_SIZE", "0", 0, 1024)).
		does("A rank fails as if it had no quorum when fewer ranks than this are left, even if the others left in order. " +
			"0 lets the world shrink to one rank.")
	QuorumTimeout = add(duration("SERRY_QUORUM_TIMEOUT", "30s", time.Millisecond, 24*time.Hour)).
			does("A rank that cannot reach a quorum waits this long for the network to return, or until its operation times out.")
	RetainBytes = add(size("SERRY_RETAIN_BYTES", "64KiB", 0, 1<<30)).
			does("Between hosts, operations up to this size keep a copy of their data for recovery, which saves an acknowledgement round. " +
			"Must be the same on all ranks.")
	Depth = add(integer("SERRY_DEPTH", "4", 1, 64)).
		does("Maximum number of operations of one group in flight. Must be the same on all ranks.")
	Tape = add(text("SERRY_TAPE", "")).
		does("Directory where each process records the events of the membership protocol, for serry replay.")
	Metrics = add(address("SERRY_METRICS_ADDR")).
		does("Address of the Prometheus endpoint, such as 127.0.0.1:9400. LOCAL_RANK is added to the port. " +
			"Port 0 picks a free port and logs it at level info. If unset, metrics are off.")
	TransferMetrics = add(address("SERRY_TRANSFER_METRICS_ADDR")).
			does("Address of the transfer engine's Prometheus endpoint. LOCAL_RANK is added to the port. If unset, its metrics are off.")
	TransferInterfaces = add(list("SERRY_TRANSFER_INTERFACES", "")).
				does("Comma-separated interfaces or local addresses on which the transfer engine listens besides its main one. " +
			"Peers spread their transfers over all of them.")
	FlightEntries = add(integer("SERRY_FR_BUFFER_SIZE", "2048", 0, MaxFlightEntries)).or("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE").
			does("Number of operations per group that the flight recorder keeps, at 64 bytes each. 0 turns it off.")
	FlightDir = add(text("SERRY_FR_DIR", "")).
			does("Directory for flight recorder dumps after a failure, or off. If unset, serry-UID in the temporary directory.")
	CMA = add(oneOf("SERRY_CMA", "auto", "auto", "off", "always", "any")).
		does("Single-copy transfers within a host (process_vm_readv). auto uses them where they are faster. " +
			"any is like auto, and also lets every process of this user trace this one, which Yama's ptrace_scope 1 requires.")
	Spread = add(boolean("SERRY_SPREAD", "on")).
		does("Moves a waiting thread from a core that other ranks crowd to a free one. Its affinity mask is restored afterwards.")
	CRC = add(boolean("SERRY_CRC", "on")).
		does("Checksums data on TCP. A connection has checksums only if both ends enable them.")
	Streams = add(integer("SERRY_TCP_STREAMS", "0", 0, 16)).
		does("Number of sockets per TCP link once it has carried 8 MiB. 0 uses one, or four where that measures faster. " +
			"A link carries the collectives, messages and rows between two ranks. " +
			"Also the number of connections of a busy transfer to each address of its peer. There, 0 adds connections while that raises the rate, up to 16.")
	ZeroCopy = add(oneOf("SERRY_TCP_ZEROCOPY", "auto", "auto", "on", "off")).
			does("Has no effect, because serry does not use MSG_ZEROCOPY. on logs a warning.")
)

// MCFilters is the alias of RDMADevices whose names are exact.
const MCFilters = "MC_TE_FILTERS"

// The settings of RDMA.
var (
	RDMADevices = add(text("SERRY_RDMA_DEVICES", "")).or(MCFilters, "NCCL_IB_HCA").
			does("RDMA devices to use, or none. Takes NCCL's syntax: comma-separated name prefixes with an optional :port, " +
			"a leading ^ to exclude them, a leading = for exact names. If unset, all active ports are used.")
	MCFiltersExclude = add(text("MC_TE_FILTERS_EXCLUDE", "")).
				does("Comma-separated RDMA devices not to use. Ignored if SERRY_RDMA_DEVICES or MC_TE_FILTERS is set.")
	NCCLIBDisable = add(boolean("NCCL_IB_DISABLE", "off")).
			does("Turns RDMA off, unless SERRY_RDMA_DEVICES or the program names devices.")
	RDMAPort = add(integer("SERRY_RDMA_PORT", "0", 0, 255)).or("MC_IB_PORT").
			does("The only port number to use on each RDMA device. 0 uses all ports.")
	RDMAGIDIndex = add(integer("SERRY_RDMA_GID_INDEX", "-1", -1, 255)).or("MC_GID_INDEX", "NCCL_IB_GID_INDEX").
			does("Index of the GID that RDMA connections use. -1 prefers RoCE v2 and a routable IPv4 address.")
	RDMAAddressRange = add(network("SERRY_RDMA_ADDR_RANGE")).or("NCCL_IB_ADDR_RANGE").
				does("The network whose GIDs are preferred on a RoCE port with several addresses. Ignored if a GID index is set.")
	RDMAMTU = add(integer("SERRY_RDMA_MTU", "4096", 256, 65536)).or("MC_MTU").
		does("Upper bound on the path MTU of RDMA connections. They use the smaller active MTU of their two ports.")
	RDMATrafficClass = add(integer("SERRY_RDMA_TC", "0", -1, 255)).or("MC_IB_TC", "NCCL_IB_TC").
				does("Traffic class of RDMA packets: on RoCE v2, four times the DSCP value plus the ECN bits.")
	RDMAServiceLevel = add(integer("SERRY_RDMA_SL", "0", -1, 15)).or("MC_IB_SL", "NCCL_IB_SL").
				does("Service level of RDMA packets.")
	RDMAPKeyIndex = add(integer("SERRY_RDMA_PKEY_INDEX", "0", 0, 65535)).or("MC_PKEY_INDEX", "NCCL_IB_PKEY").
			does("Index of the InfiniBand partition key.")
	RDMATimeout = add(integer("SERRY_RDMA_TIMEOUT", "14", 0, 31)).or("NCCL_IB_TIMEOUT").
			does("An RDMA packet is sent again after 4.096 microseconds times 2 to this power, and its connection fails after 7 tries. " +
			"0 means the default. NCCL_IB_TIMEOUT counts only up to 16.")
	RDMAConnections = add(integer("SERRY_RDMA_QPS", "0", 0, 256)).or("MC_NUM_QP_PER_EP", "NCCL_IB_QPS_PER_CONNECTION").
			does("Queue pairs on each rail to a peer, of which at most 4 are used. 0 means 2 on a bond or from 400 Gb/s on, and otherwise 1. " +
			"A process with many busy peers uses fewer.")
	RDMAMemoryBytes = add(size("SERRY_RDMA_MAX_MR_SIZE", "", 1<<20, 1<<62)).or("MC_MAX_MR_SIZE").
			does("Upper bound on one memory registration. Larger buffers are registered in pieces. If unset, the device's limit applies.")
	RDMARelaxedOrdering = add(counter("SERRY_RDMA_RELAXED_ORDERING", "1")).or("MC_IB_PCI_RELAXED_ORDERING", "NCCL_IB_PCI_RELAXED_ORDERING").
				does("Registers memory with PCIe relaxed ordering where the device offers it.")
	RDMAGDRLevel = add(numbered("SERRY_RDMA_GDR_LEVEL", "pxb", "loc", "pix", "pxb", "phb", "sys")).or("NCCL_NET_GDR_LEVEL").
			does("The greatest distance between a GPU and an RDMA port for GPUDirect RDMA, as in NCCL. Beyond it, data is staged through host memory. " +
			"If unset on a Grace CPU, it is phb.")
	RDMAGDRC2C = add(boolean("NCCL_NET_GDR_C2C", "on")).
			does("If off, a Grace CPU does not raise the default of SERRY_RDMA_GDR_LEVEL.")
	NCCLTopoFile = add(text("NCCL_TOPO_FILE", "")).
			does("NCCL's XML file with the PCIe tree of a virtual machine. The GPUs and RDMA devices that it lists take their positions from it.")
	RDMAProvider = add(text("SERRY_RDMA_PROVIDER", "")).
			does("A libfabric provider to use instead of verbs, such as tcp for tests. EFA devices use the efa provider without this.")
)

// The settings of GPUs.
var (
	CUDA = add(boolean("SERRY_CUDA", "on")).
		does("If off, the CUDA driver is never loaded or asked, and every buffer must be host memory.")
	CUDADriver = add(text("SERRY_CUDA_DRIVER", "libcuda.so.1")).
			does("Name or path of the CUDA driver library. It must be the one that the program itself uses.")
	CUDAPeerAccess = add(oneOf("SERRY_CUDA_PEER_ACCESS", "auto", "auto", "on", "off")).
			does("Whether GPUs of one host copy from each other directly. auto does not between NUMA nodes without NVLink; on asks only the driver.")
	CUDAPeerKernels = add(boolean("SERRY_CUDA_PEER_KERNELS", "on")).
			does("Whether the kernels of expert parallelism read other GPUs of the host directly. If off, they read copies.")
	EPKernels = add(boolean("SERRY_EP_KERNELS", "off")).
			does("Whether Python's low-latency dispatch and combine run in kernels on one NVLink host, which allows full CUDA graphs. Not run on a GPU.")
	EPShareGPU = add(boolean("SERRY_EP_SHARE_GPU", "off")).
			does("For tests: whether ranks that run their steps in kernels may share a GPU. Processes take turns on it, so their steps are slow.")
	EPFixedShapes = add(boolean("SERRY_EP_FIXED_SHAPES", "off")).
			does("Whether an ElasticBuffer's dispatch with do_cpu_sync=False returns DeepEP's fixed shapes, which have room for the worst case. If off, it returns exactly the rows that have arrived.")
	CUDALegacyIPC = add(boolean("SERRY_CUDA_LEGACY_IPC", "off")).
			does("If on in both processes, a peer on this host reads cudaMalloc memory in place. The owner's death may then end the reader's CUDA context.")
	CUDAConnections = add(text("CUDA_DEVICE_MAX_CONNECTIONS", "")).
			does("CUDA's number of hardware queues for the streams of a process. serry doctor reports it.")
	NvidiaPeermem = add(boolean("SERRY_RDMA_PEERMEM", "on")).or("WITH_NVIDIA_PEERMEM").
			does("Registers GPU memory through nvidia-peermem first. If off, DMA-BUF is tried first.")
)

// AdminToken protects the HTTP routes of serry master.
var AdminToken = add(text("SERRY_ADMIN_TOKEN", "")).hidden().
	does("Token that the HTTP routes of serry master require for every change, and serry proxy for its admin routes. If unset, those work only on loopback.")

// The variables of other programs that serry proxy reads. They are not in the table, because no rank reads them.
var (
	OpenAIKey      = text("OPENAI_API_KEY", "").hidden()
	KubernetesHost = text("KUBERNETES_SERVICE_HOST", "")
	KubernetesPort = text("KUBERNETES_SERVICE_PORT", "443")

	OTelDisabled       = text("OTEL_SDK_DISABLED", "")
	OTelExporter       = text("OTEL_TRACES_EXPORTER", "")
	OTelEndpoint       = text("OTEL_EXPORTER_OTLP_ENDPOINT", "").hidden()
	OTelTracesEndpoint = text("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "").hidden()
	OTelProtocol       = text("OTEL_EXPORTER_OTLP_PROTOCOL", "")
	OTelTracesProtocol = text("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "")
)

// XDGStateHome is where serry master keeps its state by default. It is not in the table, because no rank reads it.
var XDGStateHome = text("XDG_STATE_HOME", "")

// StoreReplicas is read by the Python module mooncake.store.
var StoreReplicas = add(integer("SERRY_STORE_REPLICAS", "1", 1, 8)).
	does("The default of ReplicateConfig.replica_num in mooncake.store, for programs that have no such setting.")

// MaxFlightEntries is the largest value of FlightEntries.
const MaxFlightEntries = 1 << 20

// SGLangWeights is read by the Python package serry-sglang. It may hold a secret.
var SGLangWeights = add(text("SERRY_SGLANG_WEIGHTS", "")).hidden().
	does("Arguments of serry.weights.Receiver for an SGLang server, as a JSON object: listen, peers, job and others. " +
		"A server with peers starts with their current version.")

// The Go runtime reads GOMAXPROCS itself. It is in the table because setting it overrides serry's own choice.
var GoMaxProcs = add(integer("GOMAXPROCS", "", 1, 1<<20)).
	does("Number of threads that may run Go code at once. If unset, the usable cores plus 4, because a waiting caller occupies a thread.")

// CUDAVisibleDevices numbers the GPUs in serry topo. It is not in the table, because no rank reads it.
var CUDAVisibleDevices = text("CUDA_VISIBLE_DEVICES", "")

// What launchers set. Open MPI comes before Slurm: the ranks of an mpirun inside a Slurm job inherit the batch script's variables.
var (
	Rank = add(integer("RANK", "", 0, 1<<20)).or("OMPI_COMM_WORLD_RANK", "SLURM_PROCID").
		does("Rank of this process.")
	WorldSize = add(integer("WORLD_SIZE", "", 1, 1<<20)).or("OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS").
			does("Number of ranks.")
	LocalRank = add(integer("LOCAL_RANK", "", 0, 1<<20)).or("OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID").
			does("Index of this process among the ranks on its host.")
	LocalWorldSize = add(integer("LOCAL_WORLD_SIZE", "", 1, 1<<20)).or("OMPI_COMM_WORLD_LOCAL_SIZE").
			does("Number of ranks on this host.")
	MasterAddr = add(text("MASTER_ADDR", "")).
			does("Host of torch's TCPStore.")
	MasterPort = add(integer("MASTER_PORT", "", 1, 65535)).
			does("Port of torch's TCPStore.")
	ElasticRunID = add(text("TORCHELASTIC_RUN_ID", "")).
			does("Separates jobs that share a rendezvous. Must be the same on all ranks of a job. torchrun and serry run set it.")
	ElasticRestartCount = add(integer("TORCHELASTIC_RESTART_COUNT", "", 0, 1<<30)).
				does("Number of times that torchrun has restarted the workers. If set, a worker starts a new world unless SERRY_REJOIN or SERRY_LAUNCHED is on.")
	ElasticMaxRestarts = add(integer("TORCHELASTIC_MAX_RESTARTS", "", 0, 1<<30)).
				does("Maximum number of restarts by torchrun.")
	ElasticUseAgentStore = add(boolean("TORCHELASTIC_USE_AGENT_STORE", "")).
				does("If True, the launcher serves the TCPStore. Otherwise rank 0 does.")
	GroupWorldSize = add(text("GROUP_WORLD_SIZE", "")).
			does("Number of nodes, as torchrun and serry run set it. A Slurm step with one task for each node has all the ranks.")
	SlurmJob = add(text("SLURM_JOB_ID", "")).
			does("Identifies a Slurm job. A step that has all the ranks of a world does not start it with those of another step or job.")
	SlurmStep = add(text("SLURM_STEP_ID", "")).
			does("Identifies a step within its Slurm job.")
	SlurmNodes = add(text("SLURM_STEP_NUM_NODES", "")).
			does("Number of nodes of a Slurm step, for serry run --slurm.")
	SlurmNode = add(text("SLURM_NODEID", "")).
			does("Index of this node in its Slurm step, for serry run --slurm.")
	SlurmNodeList = add(text("SLURM_STEP_NODELIST", "")).
			does("Nodes of a Slurm step. With serry run --slurm, the first one serves the rendezvous.")
	SlurmRequeues = add(text("SLURM_RESTART_COUNT", "")).
			does("How often Slurm has requeued the job. With serry run --slurm, each of these runs has its own run id.")
	MPIJob = add(text("PMIX_NAMESPACE", "")).or("OMPI_MCA_ess_base_jobid").
		does("Identifies an Open MPI job. One that has all the ranks of a world does not start it with those of another job.")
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

// hidden marks a variable whose value is never printed.
func (k *Knob[T]) hidden() *Knob[T] {
	k.secret = true
	return k
}
