package checks

import "fmt"

// Below these limits, jobs of ordinary size run out of descriptors or memory.
const (
	minOpenFiles = 4000
	minMemory    = 1 << 30
)

func variables(f Facts) (all []Finding) {
	const check = "variables"
	for _, text := range f.BadVariables {
		all = append(all, Finding{check, Failure, text, "correct or unset it; serry env describes the variables"})
	}
	for _, text := range f.UnknownVariables {
		all = append(all, Finding{check, Warning, text, "correct or unset it; serry env lists the variables"})
	}
	if len(all) == 0 {
		all = []Finding{{check, OK, "all values are valid", ""}}
	}
	return all
}

func sharedMemory(f Facts) Finding {
	const check = "shared memory"
	if f.SharedMemoryError != "" {
		return Finding{check, Failure, f.SharedMemoryError,
			"run on Linux, allow memfd_create in the seccomp profile, and remove limits on file size (ulimit -f) and address space (ulimit -v)"}
	}
	return Finding{check, OK, "a memfd can be created and mapped; the size of /dev/shm does not matter", ""}
}

func singleCopy(f Facts) Finding {
	const check = "ptrace scope"
	detail := fmt.Sprintf("kernel.yama.ptrace_scope is %d: without CAP_SYS_PTRACE, large data within this host is copied twice", f.PtraceScope)
	switch {
	case f.CMA == "off":
		return Finding{check, OK, "single-copy transfers are turned off (SERRY_CMA)", ""}
	case f.PtraceScope == 0 || f.PtraceScope == 1 && f.CMA == "any":
		return Finding{check, OK, "Yama does not prevent single-copy transfers within this host", ""}
	case f.PtraceScope == 1:
		return Finding{check, Note, detail, "set SERRY_CMA=any, which lets this user's processes trace the ranks"}
	case f.PtraceScope == 2:
		return Finding{check, Note, detail, "sysctl -w kernel.yama.ptrace_scope=1, and set SERRY_CMA=any"}
	}
	return Finding{check, Note, "kernel.yama.ptrace_scope is 3: large data within this host is copied twice", "set it to 1 in /etc/sysctl.d, reboot, and set SERRY_CMA=any"}
}

func limits(f Facts) (all []Finding) {
	if f.OpenFiles == 0 {
		return nil
	}
	files := Finding{"descriptors", OK, fmt.Sprintf("the limit on open files is %d", f.OpenFiles), ""}
	if f.OpenFiles < minOpenFiles {
		files.Level, files.Detail = Warning, files.Detail+", and a rank needs several for each peer"
		files.Fix = "ulimit -n 65536 (LimitNOFILE=65536 in systemd, --ulimit nofile=65536 in Docker)"
	}
	memory := Finding{"memory", OK, size(f.FreeMemory) + " are available", ""}
	if f.CgroupLimit {
		memory.Detail += " under the cgroup's limit, which also counts shared memory"
	}
	if f.FreeMemory < minMemory {
		memory.Level, memory.Fix = Warning, "stop other programs, or run fewer ranks on this host"
		if f.CgroupLimit {
			memory.Fix = "raise the limit (--memory in Docker, resources.limits.memory in Kubernetes, --mem in Slurm)"
		}
	}
	all = append(all, files, memory)
	if f.AddressSpace != Unlimited {
		all = append(all, Finding{"address space", Warning, "it is limited to " + size(f.AddressSpace) + ", and a rank maps the shared memory of all ranks on its host", "ulimit -v unlimited"})
	}
	if f.FileSize != Unlimited {
		all = append(all, Finding{"file size", Warning, "it is limited to " + size(f.FileSize) + ", which also limits shared memory", "ulimit -f unlimited"})
	}
	if f.Cores < f.CPUs {
		all = append(all, Finding{"CPU quota", Note, fmt.Sprintf("the cgroup allows %d of %d CPUs, and a throttled rank delays all others", f.Cores, f.CPUs),
			"allow at least one CPU for each rank"})
	}
	return all
}

func address(f Facts) (all []Finding) {
	const check = "address"
	if f.AddressError != "" {
		return []Finding{{check, Note, f.AddressError + ", so only ranks on this host can connect", "give an interface an address, or start the container with --network host"}}
	}
	all = []Finding{{check, OK, "other hosts are expected to connect to " + f.Address, ""}}
	if f.LoopbackHostname != "" {
		all = append(all, Finding{check, Note, fmt.Sprintf("this host's name %q resolves to loopback here", f.LoopbackHostname),
			"if ranks on other hosts cannot connect, use an IP address as MASTER_ADDR, or set SERRY_SOCKET_IFNAME"})
	}
	return all
}
