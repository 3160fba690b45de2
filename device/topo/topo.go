// Package topo reads from sysfs which CPUs share a core, a cache and a NUMA node, and helps to choose a CPU for a thread.
//
// Programs normally use packages pg and ep instead.
package topo

import (
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/base/bytesize"
)

// Unknown stands for a number that sysfs does not provide.
const Unknown = -1

// maxCPUs is the largest number of CPUs that Linux can be configured for.
const maxCPUs = 8192

// A CPU is a hardware thread.
type CPU struct {
	Core    int // the lowest-numbered CPU of its core, or Unknown if it is offline
	Node    int // the NUMA node, or Unknown
	L2, LLC Cache
}

// A Cache is a CPU cache. The zero value means that the cache is absent or unknown.
type Cache struct {
	First int // the lowest-numbered CPU that shares it
	Bytes int64
}

// Topology lists the CPUs, indexed by the kernel's CPU numbers. Without sysfs it is empty, and places no restrictions on threads.
type Topology []CPU

// Read reads the topology from these files of system, which is /sys/devices/system. Missing or invalid values are left unknown.
//
//	cpu/cpuN/online                      0 or 1
//	cpu/cpuN/topology/thread_siblings    a mask: 00000000,00010001
//	cpu/cpuN/cache/indexK/               level, type, size (512K), shared_cpu_map (a mask)
//	node/nodeN/cpumap                    a mask
func Read(system fs.FS) (t Topology) {
	read := func(format string, a ...any) string {
		b, _ := fs.ReadFile(system, fmt.Sprintf(format, a...))
		return strings.TrimSpace(string(b))
	}
	online := slices.DeleteFunc(numbered(system, "cpu", "cpu"), func(n int) bool { return read("cpu/cpu%d/online", n) == "0" })
	if len(online) == 0 {
		return nil
	}
	t = slices.Repeat(Topology{{Core: Unknown, Node: Unknown}}, slices.Max(online)+1)
	each := func(mask string, f func(*CPU)) {
		digits := strings.ReplaceAll(mask, ",", "")
		for _, n := range online {
			if at := len(digits) - 1 - n/4; at >= 0 && max(0, strings.IndexByte("0123456789abcdef", digits[at]))>>(n%4)&1 != 0 {
				f(&t[n])
			}
		}
	}
	// Read each shared core or cache only from its first CPU, because a large host has thousands of these files.
	l2, llc := Unknown, Unknown
	for _, n := range online {
		cpu, dir := &t[n], fmt.Sprintf("cpu/cpu%d/cache", n)
		if cpu.Core == Unknown {
			each(read("cpu/cpu%d/topology/thread_siblings", n), func(c *CPU) { c.Core = n })
		}
		cache := func(index int, of func(*CPU) *Cache) {
			if k, err := strconv.ParseUint(strings.TrimSuffix(read("%s/index%d/size", dir, index), "K"), 10, 32); err == nil && k > 0 {
				each(read("%s/index%d/shared_cpu_map", dir, index), func(c *CPU) { *of(c) = Cache{n, int64(k) << 10} })
			}
		}
		if cpu.LLC.Bytes == 0 {
			l2, llc = Unknown, Unknown
			last := "1"
			for _, i := range numbered(system, dir, "index") {
				if level := read("%s/index%d/level", dir, i); level > last && read("%s/index%d/type", dir, i) != "Instruction" {
					llc, last = i, level
					if level == "2" {
						l2 = i
					}
				}
			}
			cache(llc, func(c *CPU) *Cache { return &c.LLC })
		}
		if cpu.L2.Bytes == 0 {
			cache(l2, func(c *CPU) *Cache { return &c.L2 })
		}
	}
	for _, n := range numbered(system, "node", "node") {
		each(read("node/node%d/cpumap", n), func(c *CPU) { c.Node = n })
	}
	return t
}

// numbered returns the numbers N of all entries dir/prefixN, sorted.
func numbered(system fs.FS, dir, prefix string) (all []int) {
	entries, _ := fs.ReadDir(system, dir)
	for _, e := range entries {
		digits, ok := strings.CutPrefix(e.Name(), prefix)
		if n, err := strconv.Atoi(digits); ok && err == nil && 0 <= n && n < maxCPUs {
			all = append(all, n)
		}
	}
	slices.Sort(all)
	return all
}

// CPU returns CPU n. If n is out of range, the result's core and node are Unknown.
func (t Topology) CPU(n int) CPU {
	if n < 0 || n >= len(t) {
		return CPU{Core: Unknown, Node: Unknown}
	}
	return t[n]
}

func distinct[T comparable](t Topology, none T, of func(CPU) T) (all []T) {
	for _, c := range t {
		if x := of(c); x != none && !slices.Contains(all, x) {
			all = append(all, x)
		}
	}
	return all
}

// Nodes lists the NUMA nodes that have CPUs.
func (t Topology) Nodes() []int { return distinct(t, Unknown, func(c CPU) int { return c.Node }) }

func (t Topology) llcs() []Cache { return distinct(t, Cache{}, func(c CPU) Cache { return c.LLC }) }

// LLCBytes returns the size of the largest last-level cache, and the total of all. If sysfs lists none, it assumes one of 32 MiB.
func (t Topology) LLCBytes() (one, all int64) {
	for _, c := range t.llcs() {
		one, all = max(one, c.Bytes), all+c.Bytes
	}
	if all == 0 {
		return 32 << 20, 32 << 20
	}
	return one, all
}

// A Reach says which CPUs a thread may move to. A thread never leaves its NUMA node, because its memory is there.
type Reach struct {
	OtherCache bool
	Sibling    bool // allows a CPU whose core is shared with a CPU that is taken
}

// Reaches lists the values of Reach, best first. Sharing a core is slower than moving to another last-level cache.
var Reaches = [...]Reach{{}, {OtherCache: true}, {Sibling: true}, {OtherCache: true, Sibling: true}}

// Beyond appends to cpus the CPUs that a thread on CPU from must avoid: those in taken, and those that r does not allow.
func (t Topology) Beyond(cpus []int, from int, taken []int, r Reach) []int {
	cpus = append(cpus, taken...)
	here := t.CPU(from)
	if here.Core == Unknown {
		return cpus
	}
	for n, c := range t {
		if c.Node != here.Node || !r.OtherCache && c.LLC != here.LLC ||
			!r.Sibling && slices.ContainsFunc(taken, func(k int) bool { return t.CPU(k).Core == c.Core }) {
			cpus = append(cpus, n)
		}
	}
	return cpus
}

// String returns a one-line summary for logs.
func (t Topology) String() string {
	cpus := len(slices.DeleteFunc(slices.Clone(t), func(c CPU) bool { return c.Core == Unknown }))
	if cpus == 0 {
		return "topology unknown"
	}
	return fmt.Sprintf("CPUs %d, cores %d, L2 %s, last-level cache %s, NUMA nodes %d", cpus, len(distinct(t, Unknown, func(c CPU) int { return c.Core })),
		sizes(distinct(t, Cache{}, func(c CPU) Cache { return c.L2 })), sizes(t.llcs()), max(1, len(t.Nodes())))
}

func sizes(caches []Cache) string {
	if len(caches) == 0 {
		return "unknown"
	}
	var kinds []string
	for len(caches) > 0 {
		bytes, n := caches[0].Bytes, len(caches)
		caches = slices.DeleteFunc(caches, func(c Cache) bool { return c.Bytes == bytes })
		kinds = append(kinds, fmt.Sprintf("%d x %s", n-len(caches), bytesize.Text(bytes)))
	}
	return strings.Join(kinds, " + ")
}
