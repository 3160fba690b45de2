// Package cgroup reads the limits that cgroups v1 and v2 put on this process. Without cgroups, or without /proc, it reports no limits.
package cgroup

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// Root is the directory that holds proc and the cgroup mounts.
type Root string

// Host is the root of the running system.
const Host Root = "/"

// Cores returns the smaller of cores and the CPU quota, rounded up. The result is at least 1.
func (root Root) Cores(cores int) int {
	for _, dir := range root.dirs("cpu") {
		quota, period := cpuQuota(dir)
		if quota > 0 && period > 0 {
			cores = min(cores, int((quota+period-1)/period))
		}
	}
	return max(cores, 1)
}

// Throttled counts how often a CPU quota has stopped this process or others in its cgroups.
func (root Root) Throttled() (n int) {
	for _, dir := range root.dirs("cpu") {
		stat, _ := os.ReadFile(filepath.Join(dir, "cpu.stat"))
		count, _ := field(stat, "nr_throttled")
		n += int(count)
	}
	return n
}

// cpuQuota reads the CPU quota of one cgroup directory, v1 or v2. A quota of 0 means unlimited.
func cpuQuota(dir string) (quota, period int64) {
	if b, err := os.ReadFile(filepath.Join(dir, "cpu.max")); err == nil {
		f := strings.Fields(string(b))
		if len(f) == 2 && f[0] != "max" {
			quota, _ = strconv.ParseInt(f[0], 10, 64)
			period, _ = strconv.ParseInt(f[1], 10, 64)
		}
		return quota, period
	}
	quota, okQ := readInt(filepath.Join(dir, "cpu.cfs_quota_us"))
	period, okP := readInt(filepath.Join(dir, "cpu.cfs_period_us"))
	if !okQ || !okP || quota < 0 {
		return 0, 0
	}
	return quota, period
}

// FreeMemory returns how many more bytes this process can get, counting the page cache as free. what says whether the host or a cgroup sets
// that limit.
func (root Root) FreeMemory() (free uint64, what string, err error) {
	b, err := os.ReadFile(filepath.Join(string(root), "proc/meminfo"))
	if err != nil {
		return 0, "", err
	}
	kib, ok := field(b, "MemAvailable:")
	if !ok {
		return 0, "", fmt.Errorf("no MemAvailable in /proc/meminfo: %w", errors.ErrUnsupported)
	}
	free, what = kib<<10, "the host"
	for _, dir := range root.dirs("memory") {
		limit, usage, cache, ok := memoryOf(dir)
		if !ok {
			continue
		}
		left := uint64(0)
		if used := usage - min(cache, usage); limit > used {
			left = limit - used
		}
		if left < free {
			free, what = left, "the cgroup of this process"
		}
	}
	return free, what, nil
}

// MemoryLimit returns the lowest memory limit of the cgroups around this process, or 0 if there is none.
func (root Root) MemoryLimit() (lowest uint64) {
	for _, dir := range root.dirs("memory") {
		if limit, _, _, ok := memoryOf(dir); ok && (lowest == 0 || limit < lowest) {
			lowest = limit
		}
	}
	return lowest
}

func memoryOf(dir string) (limit, usage, cache uint64, ok bool) {
	stat, _ := os.ReadFile(filepath.Join(dir, "memory.stat"))
	if l, ok := readInt(filepath.Join(dir, "memory.max")); ok { // "max" does not parse: no limit
		u, ok := readInt(filepath.Join(dir, "memory.current"))
		return uint64(l), uint64(u), pageCache(stat, ""), ok
	}
	l, okL := readInt(filepath.Join(dir, "memory.limit_in_bytes"))
	u, okU := readInt(filepath.Join(dir, "memory.usage_in_bytes"))
	if !okL || !okU || l >= math.MaxInt64/2 {
		return 0, 0, 0, false
	}
	return uint64(l), uint64(u), pageCache(stat, "total_"), true
}

// pageCache returns the bytes of file pages in a memory.stat. It includes active pages, which the kernel also reclaims before it runs out
// of memory.
func pageCache(stat []byte, prefix string) uint64 {
	active, _ := field(stat, prefix+"active_file")
	inactive, _ := field(stat, prefix+"inactive_file")
	return active + inactive
}

// dirs lists the cgroup directories whose limits for one controller apply to this process, from its own cgroup up to the mount point. It
// covers the unified hierarchy (v2) and the controller's own (v1), whichever the host has.
func (root Root) dirs(controller string) []string {
	own, err := os.ReadFile(filepath.Join(string(root), "proc/self/cgroup"))
	if err != nil {
		return nil
	}
	mounts, err := os.ReadFile(filepath.Join(string(root), "proc/self/mountinfo"))
	if err != nil {
		return nil
	}
	var dirs []string
	for line := range strings.Lines(string(own)) {
		f := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(f) != 3 || (f[1] != "" && !slices.Contains(strings.Split(f[1], ","), controller)) {
			continue
		}
		mount, mountRoot := cgroupMount(mounts, f[1] == "", controller)
		if mount == "" {
			continue
		}
		rel, err := filepath.Rel(mountRoot, f[2])
		if err != nil || rel == ".." || strings.HasPrefix(rel, "../") {
			rel = "." // the path is relative to another cgroup namespace, so use the limits at the mount point
		}
		top := filepath.Join(string(root), mount)
		for dir := filepath.Join(top, rel); ; dir = filepath.Dir(dir) {
			dirs = append(dirs, dir)
			if dir == top || len(dir) <= len(top) {
				break
			}
		}
	}
	return dirs
}

// cgroupMount returns the mount point of a hierarchy, and the cgroup directory that is mounted there.
func cgroupMount(mountinfo []byte, unified bool, controller string) (mount, mountRoot string) {
	for line := range strings.Lines(string(mountinfo)) {
		pre, post, ok := strings.Cut(strings.TrimSpace(line), " - ")
		f, g := strings.Fields(pre), strings.Fields(post)
		if !ok || len(f) < 5 || len(g) < 3 {
			continue
		}
		if unified && g[0] == "cgroup2" || !unified && g[0] == "cgroup" && slices.Contains(strings.Split(g[2], ","), controller) {
			return f[4], f[3]
		}
	}
	return "", ""
}

func readInt(path string) (int64, bool) {
	b, err := os.ReadFile(path)
	if err != nil {
		return 0, false
	}
	v, err := strconv.ParseInt(strings.TrimSpace(string(b)), 10, 64)
	return v, err == nil
}

// field returns the value from a line of the form "name value ...".
func field(b []byte, name string) (uint64, bool) {
	sc := bufio.NewScanner(bytes.NewReader(b))
	for sc.Scan() {
		f := strings.Fields(sc.Text())
		if len(f) >= 2 && f[0] == name {
			v, err := strconv.ParseUint(f[1], 10, 64)
			return v, err == nil
		}
	}
	return 0, false
}
