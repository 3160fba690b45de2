// Package memory checks that the host and the cgroups of this process have room for a large allocation. Linux grants
// the allocation either way, and kills a process later.
package memory

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
)

// ErrNotEnough is wrapped by the errors of Check.
var ErrNotEnough = errors.New("not enough memory")

// Check returns an error if fewer than need bytes are available; what names their use. It returns nil on systems
// without /proc/meminfo.
func Check(what string, need int64) error { return check(os.DirFS("/"), what, need) }

func check(root fs.FS, what string, need int64) error {
	free, limit, ok := available(root)
	if !ok || need <= free {
		return nil
	}
	return fmt.Errorf("%w for %s: need %d MiB, %s has %d MiB available; free some memory, raise the limit or run fewer workers on this host",
		ErrNotEnough, what, (need+1<<20-1)>>20, limit, free>>20)
}

// available returns the bytes left under the tightest limit, and its name. The page cache counts as available: reading
// the weights fills it, and the kernel reclaims it.
func available(root fs.FS) (free int64, limit string, ok bool) {
	kib, ok := number(root, "proc/meminfo", "MemAvailable:")
	if !ok {
		return 0, "", false
	}
	free, limit = kib<<10, "the host"
	own, _ := fs.ReadFile(root, "proc/self/cgroup") // without it, only the host's limit is known
	for line := range strings.Lines(string(own)) {
		f := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(f) != 3 {
			continue
		}
		layout := cgroupV2
		if slices.Contains(strings.Split(f[1], ","), "memory") {
			layout = cgroupV1
		} else if f[1] != "" {
			continue
		}
		for group := path.Join("/", f[2]); ; group = path.Dir(group) {
			if left, ok := layout.left(root, group); ok && left < free {
				free, limit = left, "cgroup "+group
			}
			if group == "/" {
				break
			}
		}
	}
	return free, limit, true
}

// cgroupLayout names the files of a cgroup version.
type cgroupLayout struct{ mount, limit, usage, statPrefix string }

var (
	cgroupV1 = cgroupLayout{"sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"}
	cgroupV2 = cgroupLayout{"sys/fs/cgroup", "memory.max", "memory.current", ""}
)

// left returns the bytes left in a cgroup; ok is false if it has no limit.
func (l cgroupLayout) left(root fs.FS, group string) (left int64, ok bool) {
	dir := path.Join(l.mount, group)
	limit, ok := number(root, path.Join(dir, l.limit), "")
	used, _ := number(root, path.Join(dir, l.usage), "")
	for _, key := range []string{"active_file ", "inactive_file "} {
		cache, _ := number(root, path.Join(dir, "memory.stat"), l.statPrefix+key)
		used -= cache
	}
	return max(limit-max(used, 0), 0), ok
}

// number returns the number that follows key at the start of a line of the file.
func number(root fs.FS, file, key string) (int64, bool) {
	text, _ := fs.ReadFile(root, file) // an unreadable file has no number
	for line := range strings.Lines(string(text)) {
		if rest, ok := strings.CutPrefix(line, key); ok {
			word, _, _ := strings.Cut(strings.TrimSpace(rest), " ")
			v, err := strconv.ParseInt(word, 10, 64)
			return v, err == nil
		}
	}
	return 0, false
}
