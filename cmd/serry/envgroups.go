package main

import (
	"slices"
	"strings"
)

// variableGroups orders the environment variables for serry env and the manual. What most users need comes first. A name that ends in *
// stands for all that start so, and that no group names exactly.
var variableGroups = []struct{ heading, names string }{
	{"Most used", "SERRY_SECRET SERRY_SECRET_FILE SERRY_SOCKET_IFNAME SERRY_ON_FAILURE SERRY_LOG SERRY_HEARTBEAT_LIMIT SERRY_QUORUM_TIMEOUT SERRY_WITNESS " +
		"SERRY_METRICS_ADDR SERRY_RDMA_DEVICES SERRY_LINKS SERRY_ANY_ORDER"},
	{"The proxy, the store and transfers", "SERRY_ADMIN_TOKEN SERRY_ENCRYPT SERRY_STORE_REPLICAS SERRY_TRANSFER_* SERRY_SGLANG_WEIGHTS"},
	{"Starting and joining", "SERRY_RENDEZVOUS SERRY_REJOIN SERRY_MIN_SIZE SERRY_PEERS SERRY_PYTHON SERRY_SOCKET_DIR SERRY_SHM_BYTES"},
	{"RDMA", "SERRY_RDMA_* SERRY_TOPOLOGY MC_* NCCL_*"},
	{"GPUs", "SERRY_EP_KERNELS SERRY_EP_SHARE_GPU SERRY_EP_FIXED_SHAPES SERRY_CUDA* CUDA_*"},
	{"Tuning", "SERRY_TCP_STREAMS SERRY_CRC SERRY_CMA SERRY_DEPTH SERRY_RETAIN_BYTES SERRY_HEARTBEAT SERRY_SPREAD GOMAXPROCS"},
	{"Set by launchers", "SERRY_LAUNCHED SERRY_LAUNCHER_SOCKET SERRY_PIPED SERRY_STATELESS SERRY_SIZE_RANGE SERRY_JOIN_REPORT RANK WORLD_SIZE LOCAL_* MASTER_* " +
		"TORCHELASTIC_* GROUP_WORLD_SIZE SLURM_* PMIX_NAMESPACE"},
	{"Debugging and testing", "SERRY_FR_* SERRY_TAPE SERRY_PLAN SERRY_CUDA_DRIVER SERRY_RDMA_PROVIDER SERRY_TCP_ZEROCOPY"},
}

// groupOf returns the index of a variable's group, and the position of its name or pattern there. group is -1 if it has none.
func groupOf(name string) (group, position int) {
	exact := func(pattern string) bool { return pattern == name }
	prefix := func(pattern string) bool {
		start, open := strings.CutSuffix(pattern, "*")
		return open && strings.HasPrefix(name, start)
	}
	for _, matches := range []func(string) bool{exact, prefix} {
		for group, g := range variableGroups {
			if position := slices.IndexFunc(strings.Fields(g.names), matches); position >= 0 {
				return group, position
			}
		}
	}
	return -1, 0
}

// sortIntoGroups orders variables by their groups, and sets their headings.
func sortIntoGroups(vs []variable) {
	order := func(v variable) int {
		group, position := groupOf(v.Name)
		return group<<8 + position
	}
	slices.SortStableFunc(vs, func(a, b variable) int { return order(a) - order(b) })
	for i := range vs {
		if group, _ := groupOf(vs[i].Name); group >= 0 {
			vs[i].Group = variableGroups[group].heading
		}
	}
}
