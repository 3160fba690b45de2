package memory

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestTheTightestLimitDecides(t *testing.T) {
	for want, files := range map[string]map[string]string{
		"the host has 8 MiB": {"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "max\n"},
		"cgroup /a has 3 MiB": {
			"proc/self/cgroup":               "0::/a/b\n",
			"sys/fs/cgroup/a/b/memory.max":   "7340032\n",
			"sys/fs/cgroup/a/memory.max":     "4194304\n",
			"sys/fs/cgroup/a/memory.current": "3145728\n",
			"sys/fs/cgroup/a/memory.stat":    "anon 1048576\ninactive_file 1048576\nactive_file 1048576\n",
		},
		"cgroup / has 2 MiB": { // a version 1 container, which sees its own cgroup as the root
			"proc/self/cgroup":                           "5:cpu:/x\n4:memory:/docker/1\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes": "4194304\n",
			"sys/fs/cgroup/memory/memory.usage_in_bytes": "3145728\n",
			"sys/fs/cgroup/memory/memory.stat":           "total_inactive_file 1048576\n",
		},
	} {
		root := fstest.MapFS{"proc/meminfo": {Data: []byte("MemTotal: 99999 kB\nMemAvailable:    8192 kB\n")}}
		for name, text := range files {
			root[name] = &fstest.MapFile{Data: []byte(text)}
		}
		require.NoError(t, check(root, "weights", 2<<20))
		err := check(root, "weights", 9<<20)
		require.ErrorIs(t, err, ErrNotEnough)
		require.ErrorContains(t, err, "not enough memory for weights: need 9 MiB, "+want)
	}
	require.NoError(t, check(fstest.MapFS{}, "weights", 1<<60), "no limit is known")
}
