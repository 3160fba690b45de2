package ep

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// A step has one token of each rank, with DeepSeek's routing. Its rows are tiny, so that it shows the cost of agreement.
const byHostHidden, byHostExperts, byHostTopK, byHostSteps = 64, 256, 8, 200

// byHostProgram prints the median time of a step in nanoseconds, its descriptors and its heap.
func byHostProgram(args []string, out io.Writer) error {
	ctx, cfg := context.Background(), pg.Config{Listen: args[1], HeartbeatLimit: time.Minute}
	_, err := fmt.Sscan(args[2], &cfg.Rank, &cfg.Size)
	if err == nil {
		cfg.Store, err = rendezvous.Open(ctx, "file://"+args[0])
	}
	if err != nil {
		return err
	}
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	defer w.Close()
	b, err := New(ctx, w.Group, Config{Experts: byHostExperts, TopK: byHostTopK, Hidden: byHostHidden, Replicas: 1})
	x, y := make([]float32, byHostHidden), make([]float32, byHostHidden)
	experts, weights := make([]int32, byHostTopK), make([]float32, byHostTopK)
	var times []time.Duration
	for i := -byHostSteps / 10; i < byHostSteps && err == nil; i++ {
		began := time.Now()
		for k := range experts {
			experts[k] = rand.Int32N(byHostExperts)
		}
		_, err = Step(ctx, b, x, experts, weights, func(h Handle, y []float32) error { copy(y, h.X()); return nil }, &Output{Y: y})
		if i >= 0 {
			times = append(times, time.Since(began))
		}
	}
	if err != nil {
		return err
	}
	slices.Sort(times)
	took := times[len(times)/2]
	files, _ := os.ReadDir("/proc/self/fd")
	var memory runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&memory)
	fmt.Fprintln(out, "costs", int64(took), len(files), memory.HeapAlloc)
	_, err = w.Barrier(ctx)
	return err
}

// BenchmarkHostsOfEight runs steps on hosts of 8 ranks, and then the same over Open MPI's TCP, if `make bench-ep` has
// built that program. It needs root, and ignores b.N.
func BenchmarkHostsOfEight(b *testing.B) {
	for _, size := range []int{8, 32} {
		b.Run(fmt.Sprint(size, " ranks"), func(b *testing.B) {
			hosts, dir := harness.Hosts(b, size/8), b.TempDir()
			var ranks []*harness.Proc
			for rank := range size {
				args := []string{dir, hosts[rank/8].IP, fmt.Sprint(rank, size)}
				ranks = append(ranks, harness.Start(b, fmt.Sprint("rank ", rank), "by host", args, hosts[rank/8].In()))
			}
			var step, files, heap float64
			for _, p := range ranks {
				line, err := p.Line("costs ", 10*time.Minute)
				require.NoError(b, err, p.Stderr())
				_, err = fmt.Sscan(line, &step, &files, &heap)
				require.NoError(b, err)
				_, _ = p.Wait(time.Minute)
			}
			b.ReportMetric(step, "ns/op")
			b.ReportMetric(files, "descriptors")
			b.ReportMetric(heap/1e6, "heap-MB")
			mpi := "--allow-run-as-root --oversubscribe --mca pml ob1 --mca btl self,tcp --mca btl_tcp_if_include lo -n " +
				fmt.Sprint(size, " ../build/peers/mpi_ep 1 ", byHostHidden, byHostExperts, byHostTopK, byHostSteps)
			printed, err := exec.Command("mpirun.openmpi", strings.Fields(mpi)...).Output()
			if err != nil {
				b.Log("Open MPI is left out:", err)
				return
			}
			micros, err := strconv.ParseFloat(strings.TrimSpace(string(printed)), 64)
			require.NoError(b, err)
			b.ReportMetric(1000*micros, "mpi-ns/op")
		})
	}
}
