package hardware

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Choice is the ranking of the NICs for one memory location.
type Choice struct {
	Location  string   `json:"location"` // "cpu:N" or "cuda:N"
	Preferred []string `json:"preferred"`
	Others    []string `json:"others"` // best first
	Reason    string   `json:"reason"`
}

// Rank ranks the given devices for each NUMA node and each visible GPU. A location that override lists takes its ranking from there. Every
// Choice contains all the devices, and prefers at least one unless there are none.
func (h *Host) Rank(devices []string, override Matrix) (choices []Choice) {
	var nics []NIC
	for i, name := range devices {
		if !slices.Contains(devices[:i], name) {
			nic, _ := h.NIC(name)
			nics = append(nics, nic)
		}
	}
	for _, n := range h.Nodes {
		choices = append(choices, choose(CPULocation(n.ID), nics, func(nic NIC) path {
			return h.path(n.ID, nic, FromNode(n.ID, nic.PCI))
		}))
	}
	gpus := slices.SortedFunc(slices.Values(h.GPUs), func(a, b GPU) int { return a.CUDA - b.CUDA })
	for _, g := range gpus {
		if g.CUDA != Unknown {
			choices = append(choices, choose(CUDALocation(g.CUDA), nics, func(nic NIC) path {
				return h.path(g.PCI.Node, nic, Between(g.PCI, nic.PCI))
			}))
		}
	}
	for i := range choices {
		choices[i].apply(override)
	}
	return choices
}

// path describes the route from a memory location to a NIC, for ranking.
type path struct {
	nic      string
	handicap handicap
	distance Distance
	numa     int // the firmware's distance between the NUMA nodes, if distance is SYS
}

// handicap is a defect that ranks a NIC after all NICs without one, however close it is.
type handicap int

const (
	slow handicap = iota + 1 // less than half as fast as the fastest NIC, such as a management port
	down
)

func (h *Host) path(from int, nic NIC, d Distance) path {
	p := path{nic: nic.Name, distance: d}
	if i := slices.IndexFunc(h.Nodes, func(n Node) bool { return n.ID == from }); i >= 0 && d == SYS {
		p.numa = h.Nodes[i].Distances[nic.PCI.Node]
	}
	return p
}

func compareDistance(a, b path) int {
	return cmp.Or(cmp.Compare(a.distance, b.distance), a.numa-b.numa)
}

func comparePaths(a, b path) int {
	return cmp.Or(cmp.Compare(a.handicap, b.handicap), compareDistance(a, b))
}

func choose(location string, nics []NIC, to func(NIC) path) Choice {
	c := Choice{Location: location, Preferred: []string{}, Others: []string{}}
	if len(nics) == 0 {
		c.Reason = "no usable RDMA device"
		return c
	}
	fastest := 0.0
	for _, nic := range nics {
		fastest = max(fastest, nic.Gbps())
	}
	paths := make([]path, len(nics))
	for i, nic := range nics {
		paths[i] = to(nic)
		if nic.Down() {
			paths[i].handicap = down
		} else if rate := nic.Gbps(); rate > 0 && rate < fastest/2 {
			paths[i].handicap = slow
		}
	}
	slices.SortStableFunc(paths, comparePaths)
	best := paths[0]
	reasons := []string{best.distance.Meaning()}
	if best.distance == SYS {
		reasons[0] = "on the nearest other NUMA node"
	}
	for _, p := range paths {
		if comparePaths(p, best) == 0 {
			c.Preferred = append(c.Preferred, p.nic)
			continue
		}
		c.Others = append(c.Others, p.nic)
		if compareDistance(p, best) <= 0 {
			reasons = append(reasons, fmt.Sprintf("%s is %s", p.nic, map[handicap]string{slow: "too slow", down: "down"}[p.handicap]))
		}
	}
	c.Reason = strings.Join(reasons, "; ")
	return c
}

// apply replaces the ranking by the override's, if that names any of the devices for this location.
func (c *Choice) apply(override Matrix) {
	entry, ok := override[c.Location]
	if !ok {
		entry, ok = override[anyLocation]
	}
	all := slices.Concat(c.Preferred, c.Others)
	if !ok || len(all) == 0 {
		return
	}
	take := func(names []string) []string {
		taken := []string{}
		for _, name := range names {
			if i := slices.Index(all, name); i >= 0 {
				taken, all = append(taken, name), slices.Delete(all, i, i+1)
			}
		}
		return taken
	}
	preferred, others := take(entry[0]), take(entry[1])
	switch {
	case len(preferred) > 0:
		c.Preferred, c.Others, c.Reason = preferred, append(others, all...), "set by the topology file"
	case len(others) > 0:
		c.Preferred, c.Others, c.Reason = others, all, "the topology file's second list; its first has no usable device"
	default:
		c.Reason += "; the topology file has no usable device here"
	}
}
