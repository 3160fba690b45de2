package checks

import (
	"fmt"
	"strconv"
	"strings"
)

// CUDA holds the facts about the CUDA driver.
type CUDA struct {
	Error   string // why no GPU can be used
	Off     bool
	Named   bool // the user has named a driver
	Version string
	GPUs    []GPU // those that this process sees

	Connections string // CUDA_DEVICE_MAX_CONNECTIONS
}

// GPU is a GPU as the driver describes it.
type GPU struct {
	Name       string
	Capability int  // the compute capability, as 90 for 9.0
	Shares     bool // it can export memory as a file descriptor
	Peers      int  // how many of the other GPUs it can access
}

func cuda(f Facts) []Finding {
	c := f.CUDA
	switch {
	case c.Off:
		return []Finding{{"cuda", Note, "SERRY_CUDA is off, so every buffer must be host memory", ""}}
	case len(c.GPUs) == 0 && f.RDMA.GPUs == 0 && !c.Named:
		return []Finding{{"cuda", OK, "not needed: this host has no NVIDIA GPU", ""}}
	case len(c.GPUs) == 0:
		return []Finding{problem("cuda", Warning, c.Error)}
	}
	all := []Finding{{"cuda", OK, fmt.Sprintf("the driver supports CUDA %s; visible GPUs: %d (%s)", c.Version, len(c.GPUs), c.GPUs[0].Name), ""}}
	report := func(check string, level Level, affected func(GPU) bool, detail, fix string) {
		var ordinals []string
		for i, g := range c.GPUs {
			if affected(g) {
				ordinals = append(ordinals, fmt.Sprint(i))
			}
		}
		if len(ordinals) > 0 {
			all = append(all, Finding{check, level, "GPU " + strings.Join(ordinals, ", ") + ": " + detail, fix})
		}
	}
	report("gpu kernels", Warning, func(g GPU) bool { return g.Capability < 80 },
		"reductions and expert parallelism need compute capability 8.0", "use these GPUs for transfers only, or hide them with CUDA_VISIBLE_DEVICES")
	report("gpu sharing", Warning, func(g GPU) bool { return !g.Shares },
		"memory cannot be exported by descriptor, so data between processes goes through host memory", "")
	report("gpu peer access", Note, func(g GPU) bool { return g.Peers < len(c.GPUs)-1 },
		"some other GPUs are out of reach, so data from them goes through host memory", "see serry topo")
	return append(all, streamQueues(c.Connections))
}

// defaultConnections is the number of hardware queues that a process's streams share if CUDA_DEVICE_MAX_CONNECTIONS is not set.
const defaultConnections = 8

func streamQueues(value string) Finding {
	const check = "gpu queues"
	n, err := strconv.Atoi(value)
	switch {
	case value == "":
		return Finding{check, OK, fmt.Sprintf("CUDA_DEVICE_MAX_CONNECTIONS is not set, so streams share %d hardware queues", defaultConnections), ""}
	case err == nil && n >= defaultConnections:
		return Finding{check, OK, "CUDA_DEVICE_MAX_CONNECTIONS is " + value, ""}
	}
	return Finding{check, Note, fmt.Sprintf("CUDA_DEVICE_MAX_CONNECTIONS is %q, so serry's streams may wait behind the program's kernels", value),
		fmt.Sprintf("set it to %d or more, unless the program needs fewer", defaultConnections)}
}
