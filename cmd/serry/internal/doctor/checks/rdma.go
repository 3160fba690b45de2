package checks

import (
	"fmt"
	"slices"
	"strings"
)

// fullMTU is an interface MTU that holds RoCE's largest packet, 4096 bytes and its headers.
const fullMTU = 4200

func rdma(f Facts) (all []Finding) {
	r := f.RDMA
	level := Warning // serry falls back to other ports or to TCP
	if r.Forced {
		level = Failure
	}
	switch {
	case r.Absent == "":
	case r.Forced:
		return []Finding{{"rdma", Failure, r.Absent, "make a device available, or unset SERRY_LINKS"}}
	case r.Off || len(r.Devices) == 0:
		return []Finding{{"rdma", Note, r.Absent + "; data between hosts moves over TCP", ""}}
	default:
		all = append(all, problem("rdma", level, r.Absent))
	}
	for _, text := range r.Problems {
		check := "port"
		if strings.Contains(text, "GID") {
			check = "gid"
		}
		all = append(all, problem(check, level, text))
	}
	return slices.Concat(all, ports(r), memlock(f, level), routes(r.Ports), mtu(r.Ports), peerMemory(r), pcie(r), fork(r))
}

func fork(r RDMA) []Finding {
	if !r.OldKernel || len(r.Ports) == 0 {
		return nil
	}
	return []Finding{{"fork", Note, "before Linux 5.12, a forked child lacks the pages that are registered for RDMA, and crashes if it touches them",
		`start workers with exec (Python: the start method "spawn"), or update the kernel`}}
}

// problem turns an error text of package rdma into a finding. Such a text has its remedy after a semicolon.
func problem(check string, level Level, text string) Finding {
	detail, fix, _ := strings.Cut(text, "; ")
	return Finding{check, level, detail, fix}
}

// PortName names a port as the errors of package rdma do.
func PortName(device string, number int) string { return fmt.Sprintf("%s port %d", device, number) }

func ports(r RDMA) (all []Finding) {
	for _, p := range r.Ports {
		all = append(all, Finding{"port", OK, fmt.Sprintf("%s is active: %s, %g Gb/s", p.Name, p.Fabric, p.Gbps), ""})
		if p.LinkLocal {
			all = append(all, Finding{"gid", Warning, fmt.Sprintf("%s uses the link-local address %s, which routers do not forward", p.Name, p.Address),
				"give its network interface an IP address, and unset SERRY_RDMA_GID_INDEX, MC_GID_INDEX and NCCL_IB_GID_INDEX"})
		} else if p.Address != "" {
			all = append(all, Finding{"gid", OK, fmt.Sprintf("%s uses the address %s", p.Name, p.Address), ""})
		}
	}
	for _, d := range r.Devices {
		for _, p := range d.Ports {
			name := PortName(d.Name, p.Number)
			switch {
			case p.Active() || slices.ContainsFunc(r.Problems, func(text string) bool { return strings.HasPrefix(text, name+":") }):
			case p.State == "INIT" && p.LinkLayer == "InfiniBand":
				all = append(all, Finding{"port", Warning, name + " has a link, but no subnet manager has configured it", "start opensm on one host, or the subnet manager of the switch"})
			default:
				all = append(all, Finding{"port", Note, name + " is " + p.State, "if it should be in use, check its cable and bring its network interface up"})
			}
		}
	}
	return all
}

func memlock(f Facts, level Level) []Finding {
	const check = "memlock"
	const fix = "ulimit -l unlimited (memlock in /etc/security/limits.conf, LimitMEMLOCK=infinity in systemd, --ulimit memlock=-1 in Docker)"
	switch {
	case f.RDMA.MemlockError != "":
		return []Finding{{check, level, problem(check, level, f.RDMA.MemlockError).Detail, fix}}
	case f.Memlock == Unlimited:
		return []Finding{{check, OK, "locked memory is unlimited", ""}}
	}
	return []Finding{{check, Note, "without CAP_IPC_LOCK, a process can register at most " + size(f.Memlock) + ", counted once for each port", fix}}
}

// routes checks that each RoCE port gets the packets for its own address. By default Linux answers an ARP request on every
// interface of a subnet, and a peer then sends to the wrong port.
func routes(ports []Port) (all []Finding) {
	const check = "routes"
	var subnets []string
	members := map[string][]Interface{}
	for _, p := range ports {
		switch {
		case p.Address == "" || p.LinkLocal:
		case p.Interface.Name == "":
			all = append(all, Finding{check, Warning, fmt.Sprintf("no interface in this network namespace has the address %s of %s", p.Address, p.Name),
				"start the container with --network host, or move the interface into it"})
		case !slices.Contains(members[p.Subnet], p.Interface):
			members[p.Subnet] = append(members[p.Subnet], p.Interface)
			if len(members[p.Subnet]) == 1 {
				subnets = append(subnets, p.Subnet)
			}
		}
	}
	for _, subnet := range subnets {
		var names, settings, local []string
		for _, i := range members[subnet] {
			names = append(names, i.Name)
			if !i.Gateway {
				local = append(local, i.Name)
			}
			if !strings.Contains(subnet, ":") { // the settings apply only to IPv4
				settings = append(settings, sharedSubnetSettings(i)...)
			}
		}
		switch list := strings.Join(names, ", "); {
		case len(names) > 1 && len(settings) > 0:
			all = append(all, Finding{check, Warning, fmt.Sprintf("%s share the subnet %s, so packets can arrive at the wrong port or be dropped", list, subnet),
				"give each its own subnet, or run: sysctl -w " + strings.Join(settings, " ")})
		case len(local) > 0:
			all = append(all, Finding{check, Note, fmt.Sprintf("%s: no gateway, so only peers in %s can be reached", strings.Join(local, ", "), subnet),
				"if peers are in other subnets: ip route add NETWORK via GATEWAY dev " + local[0]})
		default:
			all = append(all, Finding{check, OK, fmt.Sprintf("%s: in %s, with a gateway", list, subnet), ""})
		}
	}
	return all
}

// sharedSubnetSettings returns the sysctl settings that an interface lacks if it shares its subnet with another one.
func sharedSubnetSettings(i Interface) (settings []string) {
	prefix := "net.ipv4.conf." + strings.ReplaceAll(i.Name, ".", "/") + "." // sysctl writes the dot in a VLAN's name as a slash
	if i.ARPIgnore == 0 && (i.ARPFilter == 0 || !i.OwnTable) {
		settings = append(settings, prefix+"arp_ignore=1")
	}
	if i.ARPAnnounce < 2 && (i.ARPFilter == 0 || !i.OwnTable) {
		settings = append(settings, prefix+"arp_announce=2")
	}
	if i.RPFilter == 1 && !i.OwnTable {
		settings = append(settings, prefix+"rp_filter=2")
	}
	if i.ARPFilter != 0 && !i.OwnTable { // only the interface with the first route would answer
		settings = append(settings, prefix+"arp_filter=0", "net.ipv4.conf.all.arp_filter=0")
	}
	return settings
}

func mtu(ports []Port) []Finding {
	var all, small []string
	for _, p := range ports {
		if i := p.Interface; i.Name != "" {
			all = append(all, fmt.Sprintf("%s has %d", i.Name, i.MTU))
			if i.MTU < fullMTU {
				small = append(small, all[len(all)-1])
			}
		}
	}
	fix := fmt.Sprintf("ip link set INTERFACE mtu %d, on all hosts, after raising the MTU of the switches", fullMTU)
	switch {
	case len(all) == 0:
		return nil
	case len(small) == 0:
		return []Finding{{"mtu", OK, "all RoCE interfaces carry packets of 4096 bytes", ""}}
	case len(small) < len(all):
		return []Finding{{"mtu", Warning, "the RoCE interfaces differ: " + strings.Join(all, ", "), fix}}
	}
	return []Finding{{"mtu", Note, strings.Join(small, ", ") + ", which is too small for RoCE's largest packets", fix}}
}

func peerMemory(r RDMA) []Finding {
	const check = "peer memory"
	switch {
	case r.GPUs == 0:
		return []Finding{{check, OK, "not needed: this host has no NVIDIA GPU", ""}}
	case r.PeerMemory:
		return []Finding{{check, OK, "a peer-memory module is loaded, so NICs can access GPU memory", ""}}
	case r.DMABuf:
		return []Finding{{check, OK, "the open NVIDIA driver can export GPU memory as dma-buf", ""}}
	}
	return []Finding{{check, Note, "NICs cannot access GPU memory (GPUDirect RDMA); host memory is not affected",
		"modprobe nvidia-peermem, or install NVIDIA's open kernel modules on Linux 5.12 or later"}}
}
