//go:build cgo

package transfer_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

// These tests count what real processes ask of libibverbs on a host with many ports.

func onManyPorts(t *testing.T, pinnable int, test func(t *testing.T, v *rdmatest.Verbs, ports int)) {
	var locked unix.Rlimit
	var capabilities [2]unix.CapUserData
	require.NoError(t, unix.Getrlimit(unix.RLIMIT_MEMLOCK, &locked))
	require.NoError(t, unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &capabilities[0]))
	if locked.Cur < 256<<20 && capabilities[0].Effective&(1<<unix.CAP_IPC_LOCK) == 0 {
		t.Skip("serry uses no RDMA port under this limit on locked memory (ulimit -l)")
	}
	counts := []int{8}
	if long.Enabled {
		counts = append(counts, 32)
	}
	for _, ports := range counts {
		t.Run(fmt.Sprint(ports, " ports"), func(t *testing.T) { test(t, rdmatest.NewVerbs(t, ports, pinnable), ports) })
	}
}

// tally sums the events of one kind.
type tally struct {
	count, bytes    int
	ports, farPorts uint64
}

func tallyOf(events []rdmatest.Event, kind string) (sum tally) {
	for _, e := range events {
		if e.Kind == kind {
			sum = tally{sum.count + 1, sum.bytes + e.Bytes, sum.ports | 1<<e.Port, sum.farPorts | 1<<e.FarPort}
		}
	}
	return sum
}

// startRanks returns a function that has all ranks run a command of rankProgram.
func startRanks(t *testing.T, v *rdmatest.Verbs, size int) (run func(op string, bytes int)) {
	var ranks []*process
	for dir := t.TempDir(); len(ranks) < size; {
		args := []string{v.Sysfs, dir, fmt.Sprint(len(ranks)), fmt.Sprint(size)}
		ranks = append(ranks, &process{Proc: harness.Start(t, "rank", "rank", args), t: t})
	}
	return func(op string, bytes int) {
		var answers []func() string
		for _, p := range ranks {
			answers = append(answers, p.begin(fmt.Sprint(op, " ", bytes)))
		}
		for _, answer := range answers {
			require.Equal(t, "<nil>", answer())
		}
	}
}

func TestAllReducePinsWhatItMoves(t *testing.T) {
	onManyPorts(t, 0, func(t *testing.T, v *rdmatest.Verbs, _ int) {
		const ranks, size = 2, 16 << 20
		run := startRanks(t, v, ranks)
		run("all_reduce", size)
		before := len(v.Events())
		run("all_reduce", size)
		events := v.Events()[before:]
		pinned, read := tallyOf(events, "register").bytes/ranks, tallyOf(events, "read").bytes/ranks
		t.Logf("a rank has pinned %.2f times the buffer, and read %.2f times", float64(pinned)/size, float64(read)/size)
		require.GreaterOrEqual(t, read, size)
		require.LessOrEqual(t, pinned, 2*size)
	})
}

func TestAllToAllOpensFewQueuePairs(t *testing.T) {
	onManyPorts(t, 0, func(t *testing.T, v *rdmatest.Verbs, ports int) {
		const ranks, part = 4, 4 << 20
		run := startRanks(t, v, ranks)
		run("all_to_all", part)
		run("all_to_all", part)
		events := v.Events()
		perPeer := float64(tallyOf(events, "create").count-tallyOf(events, "destroy").count) / (ranks * (ranks - 1))
		t.Logf("%.1f queue pairs for each peer", perPeer)
		require.GreaterOrEqual(t, tallyOf(events, "read").bytes, 2*part*ranks*(ranks-1))
		require.LessOrEqual(t, perPeer, map[int]float64{8: 6, 32: 9}[ports]) // with 32, the size of the parts is the limit
	})
}

// readAll has one new engine read the region of another, and returns what has happened since both had registered their memory.
func readAll(t *testing.T, v *rdmatest.Verbs, size, times int, targetEnv, readerEnv map[string]string) []rdmatest.Event {
	target := spawn(t, spec{Links: "rdma", Sysfs: v.Sysfs, Size: size, Seed: 1, Env: targetEnv})
	reader := spawn(t, spec{Links: "rdma", Sysfs: v.Sysfs, Size: size, Env: readerEnv})
	before := len(v.Events())
	for range times {
		require.Equal(t, "<nil>", reader.ask("read "+target.addr))
	}
	require.Equal(t, target.ask("digest"), reader.ask("digest"))
	events := v.Events()[before:]
	require.GreaterOrEqual(t, tallyOf(events, "read").bytes, times*size, "some bytes did not go over RDMA")
	return events
}

func TestRegionLargerThanAPortCanPin(t *testing.T) {
	t.Setenv("SERRY_RDMA_MAX_MR_SIZE", "1MiB")
	t.Setenv("SERRY_RDMA_QPS", "1")
	onManyPorts(t, 24<<20, func(t *testing.T, v *rdmatest.Verbs, ports int) {
		events := readAll(t, v, 32<<20, 1, nil, nil)
		require.Zero(t, tallyOf(events, "refuse").count)
		require.EqualValues(t, 1<<ports-1, tallyOf(events, "read").farPorts)
	})
}

func TestTransferBetweenNUMANodesPinsNothing(t *testing.T) {
	onManyPorts(t, 0, func(t *testing.T, v *rdmatest.Verbs, ports int) {
		var nodes [2]map[string]string
		for node := range nodes {
			var names []string
			for i := range ports / 2 {
				names = append(names, fmt.Sprintf(`"mlx5_%d"`, node*ports/2+i))
			}
			nodes[node] = map[string]string{"SERRY_TOPOLOGY": `{"*": [[` + strings.Join(names, ",") + `], []]}`}
		}
		events := readAll(t, v, 16<<20, 1, nodes[0], nodes[1])
		require.Zero(t, tallyOf(events, "register").bytes)
		first, reads := uint64(1)<<(ports/2)-1, tallyOf(events, "read")
		require.Zero(t, reads.farPorts&^first, "the target's far ports were used")
		require.Zero(t, reads.ports&first, "the reader's far ports were used")
	})
}
