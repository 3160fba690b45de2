package topo

import (
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

// tree unpacks a txtar whose files have one line each. A name with {a,b} stands for several with the same content.
func tree(text string) fstest.MapFS {
	files := fstest.MapFS{}
	for _, file := range strings.Split(text, "\n-- ")[1:] {
		name, data, _ := strings.Cut(file, " --\n")
		before, rest, _ := strings.Cut(name, "{")
		list, after, _ := strings.Cut(rest, "}")
		for n := range strings.SplitSeq(list, ",") {
			files[before+n+after] = &fstest.MapFile{Data: []byte(data + "\n")}
		}
	}
	return files
}

func recording(t testing.TB, name string) string {
	text, err := os.ReadFile("testdata/" + name + ".txtar")
	require.NoError(t, err)
	return string(text)
}

// The numbers are those of hwloc for its recordings, and of lscpu for ours.
func TestRecordedTrees(t *testing.T) {
	for name, want := range map[string]string{
		"epyc-kvm":      "CPUs 2, cores 2, L2 2 x 512 KiB, last-level cache 1 x 32 MiB, NUMA nodes 1",
		"xeon-smt":      "CPUs 32, cores 16, L2 16 x 1 MiB, last-level cache 2 x 11 MiB, NUMA nodes 2",
		"amd-sparse":    "CPUs 48, cores 48, L2 48 x 512 KiB, last-level cache 8 x 5118 KiB, NUMA nodes 8",
		"xeon-16-llcs":  "CPUs 96, cores 96, L2 48 x 3 MiB, last-level cache 16 x 16 MiB, NUMA nodes 4",
		"xeon-offline":  "CPUs 12, cores 7, L2 7 x 1 MiB, last-level cache 4 x 4 MiB, NUMA nodes 1",
		"xeon-no-l3":    "CPUs 8, cores 8, L2 4 x 4 MiB, last-level cache 4 x 4 MiB, NUMA nodes 1",
		"arm-no-caches": "CPUs 2, cores 2, L2 unknown, last-level cache unknown, NUMA nodes 1",
	} {
		require.Equal(t, want, Read(tree(recording(t, name))).String(), name)
	}
	amd := Read(tree(recording(t, "amd-sparse")))
	require.Equal(t, []int{0, 1, 2, 33, 34, 45, 72, 73}, amd.Nodes())
	one, all := amd.LLCBytes()
	require.Equal(t, []int64{5118 << 10, 8 * 5118 << 10}, []int64{one, all})
}

func TestReaches(t *testing.T) {
	within := func(top Topology, r Reach, taken ...int) (cpus []int) {
		beyond := top.Beyond(nil, taken[0], taken, r)
		for n := range top {
			if !slices.Contains(beyond, n) {
				cpus = append(cpus, n)
			}
		}
		return cpus
	}
	top := Read(tree(recording(t, "xeon-16-llcs")))
	require.Equal(t, []int{8, 12, 16, 20}, within(top, Reaches[0], 0, 4))
	require.Len(t, within(top, Reaches[1], 0, 4), 22)
	for _, r := range Reaches {
		require.Less(t, slices.Max(within(top, r, 0, 4)), 24, "the node")
	}
	top = Read(tree(recording(t, "xeon-smt")))
	require.Equal(t, []int{15, 31}, within(top, Reaches[0], 8, 9, 10, 11, 12, 13, 14))
	node := []int{8, 9, 10, 11, 12, 13, 14, 15}
	require.Empty(t, within(top, Reaches[1], node...))
	require.Equal(t, []int{24, 25, 26, 27, 28, 29, 30, 31}, within(top, Reaches[2], node...))
	scratch := make([]int, 0, 64)
	require.Zero(t, testing.AllocsPerRun(1, func() { top.Beyond(scratch, 8, node, Reaches[0]) }))

	require.Equal(t, []int{1}, within(Read(tree(recording(t, "arm-no-caches"))), Reaches[0], 0))
	require.Equal(t, []int{3}, Read(fstest.MapFS{}).Beyond(nil, 3, []int{3}, Reaches[0]))
}

func FuzzRead(f *testing.F) {
	f.Add(recording(f, "epyc-kvm"))
	f.Add("\n-- cpu/cpu{-1,5,99999}/topology/thread_siblings --\nx,ffff")
	f.Fuzz(func(t *testing.T, text string) {
		top := Read(tree(text))
		one, all := top.LLCBytes()
		require.True(t, 0 < one && one <= all && len(top) <= maxCPUs, top.String())
	})
}
