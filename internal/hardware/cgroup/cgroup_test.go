package cgroup

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLimits(t *testing.T) {
	tree := func(files map[string]string) Root {
		root := t.TempDir()
		for name, text := range files {
			p := filepath.Join(root, name)
			require.NoError(t, os.MkdirAll(filepath.Dir(p), 0o755))
			require.NoError(t, os.WriteFile(p, []byte(text), 0o644))
		}
		return Root(root)
	}
	v2 := tree(map[string]string{
		"proc/self/cgroup":                 "0::/pod/box\n",
		"proc/self/mountinfo":              "30 25 0:27 / /cg rw shared:9 - cgroup2 cgroup2 rw\n",
		"proc/meminfo":                     "MemTotal: 9000 kB\nMemAvailable:    8000 kB\n",
		"cg/pod/cpu.max":                   "250000 100000\n",
		"cg/pod/box/cpu.max":               "max 100000\n",
		"cg/pod/cpu.stat":                  "nr_periods 9\nnr_throttled 4\n",
		"cg/pod/memory.max":                "max\n",
		"cg/pod/memory.current":            "1\n",
		"cg/pod/box/memory.max":            "1048576\n",
		"cg/pod/box/memory.current":        "1000000\n",
		"cg/pod/box/memory.stat":           "anon 1\ninactive_file 100000\nactive_file 300000\n",
		"cg/elsewhere/memory.limit_in_xxx": "",
	})
	require.Equal(t, 3, v2.Cores(8), "a parent's quota binds, rounded up")
	require.Equal(t, 2, v2.Cores(2))
	require.Equal(t, 4, v2.Throttled())
	free, what, err := v2.FreeMemory()
	require.NoError(t, err)
	require.EqualValues(t, 448576, free)
	require.Contains(t, what, "cgroup")
	require.EqualValues(t, 1<<20, v2.MemoryLimit())

	v1 := tree(map[string]string{
		"proc/self/cgroup": "9:name=systemd:/\n4:memory:/box\n3:cpu,cpuacct:/docker/abc\n0::/\n",
		"proc/self/mountinfo": "31 23 0:28 /docker/abc /cg/cpu rw - cgroup cgroup rw,cpu,cpuacct\n" +
			"32 23 0:29 / /cg/memory rw - cgroup cgroup rw,memory\n",
		"proc/meminfo":                        "MemAvailable:    8000 kB\n",
		"cg/cpu/cpu.cfs_quota_us":             "50000\n",
		"cg/cpu/cpu.cfs_period_us":            "100000\n",
		"cg/memory/memory.limit_in_bytes":     "9223372036854771712\n",
		"cg/memory/memory.usage_in_bytes":     "1\n",
		"cg/memory/box/memory.limit_in_bytes": "100\n",
		"cg/memory/box/memory.usage_in_bytes": "200\n",
	})
	require.Equal(t, 1, v1.Cores(8))
	free, _, err = v1.FreeMemory()
	require.NoError(t, err)
	require.Zero(t, free)
	require.EqualValues(t, 100, v1.MemoryLimit())

	container := tree(map[string]string{ // of version 1, which sees its own cgroup as the root
		"proc/self/cgroup":         "5:cpu:/x\n4:memory:/docker/1\n",
		"proc/self/mountinfo":      "32 23 0:29 /docker/1 /cg rw - cgroup cgroup rw,memory\n",
		"proc/meminfo":             "MemAvailable: 8192 kB\n",
		"cg/memory.limit_in_bytes": "4194304\n",
		"cg/memory.usage_in_bytes": "3145728\n",
		"cg/memory.stat":           "total_inactive_file 1048576\n",
	})
	free, _, err = container.FreeMemory()
	require.NoError(t, err)
	require.EqualValues(t, 2<<20, free)

	bare := tree(map[string]string{"proc/meminfo": "MemAvailable: 8000 kB\n"})
	require.Equal(t, 8, bare.Cores(8))
	free, what, err = bare.FreeMemory()
	require.NoError(t, err)
	require.EqualValues(t, 8000<<10, free)
	require.Equal(t, "the host", what)
	require.Zero(t, bare.MemoryLimit())
	_, _, err = tree(nil).FreeMemory()
	require.Error(t, err)
}
