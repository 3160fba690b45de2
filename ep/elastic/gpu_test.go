package elastic

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
	"github.com/serry-project/serry/transfer"
)

type gpuArgs struct {
	Rank   int
	Dir    string
	Links  string
	Rejoin bool
}

const gpuRanks, gpuSlots = 4, 6

// runGPURank keeps each expert in two arrays on a GPU. After every change, it compares all that it serves with the
// originals.
func runGPURank(args []string, out io.Writer) error {
	var a gpuArgs
	need(0, json.Unmarshal([]byte(args[0]), &a))
	need(0, gputest.Load())
	d, ctx := need(gpu.Open(0)), context.Background()
	const head = 1000
	cfg := Config{Layers: layers, Experts: experts, Slots: gpuSlots, BytesPerSecond: 4 << 20}
	for range layers {
		cfg.Arrays = append(cfg.Arrays, [][]byte{need(d.Alloc(gpuSlots * head)), need(d.Alloc(gpuSlots * (expertBytes - head)))})
	}
	at := func(layer, slot int) memory { return newArrays(&cfg).at(layer, slot) }
	cfg.LoadSlot = func(_ context.Context, layer, expert, slot int) error {
		w, parts := weights[layer][expert], at(layer, slot).parts
		need(0, d.Stream(0).Copy(parts[0], w[:head]))
		return d.Stream(0).Copy(parts[1], w[head:]) // the Manager must wait for these
	}
	cfg.Engine = need(transfer.Open(ctx, transfer.Config{Links: a.Links}))
	w := need(pg.Join(ctx, pg.Config{
		Rank: a.Rank, Size: gpuRanks, Rejoin: a.Rejoin, Store: need(rendezvous.Open(ctx, "file://"+a.Dir)),
		Options: pg.Options{Timeout: limit}, HeartbeatLimit: 20 * time.Second,
	}))
	m, found := need(New(ctx, w.Group, cfg)), make([]byte, expertBytes)
	for {
		need(w.Boundary(ctx, nil))
		status := need(m.Sync(ctx))
		for index := 0; status.Changed && index < layers*experts; index++ {
			layer, expert := index/experts, index%experts
			if slot := m.Slot(layer, expert); slot >= 0 {
				need(0, gputest.Copy(found[:head], at(layer, slot).parts[0]))
				need(0, gputest.Copy(found[head:], at(layer, slot).parts[1]))
				if !bytes.Equal(found, weights[layer][expert]) {
					return fmt.Errorf("expert %d of layer %d has wrong weights", expert, layer)
				}
			}
		}
		source := -1
		if m.worker != nil {
			m.worker.update(func() {
				if m.worker.source != nil {
					source = m.worker.source.rank
				}
			})
		}
		settled := status.SurvivesRank && !status.Busy && len(m.last.roster.withSlots()) == gpuRanks
		fmt.Fprintf(out, "source %d, settled %v\n", source, settled)
		time.Sleep(2 * time.Millisecond)
	}
}

func TestGPUSourcesDieDuringTheirCopies(t *testing.T) {
	long.Slow(t)
	gputest.Use(t)
	for _, links := range []string{"auto", "tcp"} {
		a, ranks := gpuArgs{Dir: t.TempDir(), Links: links}, make([]*harness.Proc, gpuRanks)
		start := func(rank int) {
			a.Rank = rank
			ranks[rank] = harness.Start(t, fmt.Sprint("rank ", rank), "gpu", []string{string(need(json.Marshal(a)))})
		}
		kill := func(rank int) {
			ranks[rank].Signal(syscall.SIGKILL)
			<-ranks[rank].Done()
		}
		await := func(rank int, ok func(string) bool) string {
			at, err := ranks[rank].Find(ranks[rank].Count(), 2*limit, ok)
			require.NoError(t, err, ranks[rank].Stderr())
			return ranks[rank].Lines()[at]
		}
		settle := func(order ...int) {
			for _, rank := range append(order, 0, 1, 2, 3) {
				await(rank, func(line string) bool { return strings.HasSuffix(line, "true") })
			}
		}
		for rank := range ranks {
			start(rank)
		}
		settle()
		a.Rejoin = true
		for _, joiner := range rand.New(rand.NewPCG(1, 27)).Perm(gpuRanks)[:2] {
			kill(joiner)
			start(joiner)
			var source int
			need(fmt.Sscanf(await(joiner, func(line string) bool { return !strings.Contains(line, "-1") }), "source %d", &source))
			kill(source)
			start(source)
			settle(source)
		}
		for rank := range ranks {
			kill(rank)
		}
	}
}

// The program's stream still has a read of a retired slot before it.
func TestGPUSlotIsReusedAfterTheProgramsWork(t *testing.T) {
	d := gputest.Open(t, 0)
	stream, array := gputest.NewStream(t, d), gputest.Upload(t, d, []byte{1, 2, 3, 4})
	engine := need(transfer.Open(t.Context(), transfer.Config{}))
	defer engine.Close()
	s := newStore(&Config{Layers: 1, Experts: 2, Slots: 1, Arrays: [][][]byte{{array}}, Loaded: []int{0}}, engine)
	defer s.close()
	s.gpu = gpuOrder{device: d, limit: limit}
	s.gpu.follow(gpu.WithStream(t.Context(), stream.Handle()))
	require.NoError(t, s.adoptLoaded())
	s.serve([]int{0}, true)

	release := gputest.Hold(t, stream)
	s.serve(nil, true)
	require.NoError(t, s.freeRetired())
	short, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	_, err := s.arrays.take(short, 0)
	release()
	require.ErrorIs(t, err, context.DeadlineExceeded)
	_, err = s.arrays.take(t.Context(), 0)
	require.NoError(t, err)
}

func TestGPUMemoryNeedsArraysOnOneDevice(t *testing.T) {
	gputest.Need(t, 2)
	first, second := gputest.Alloc(t, gputest.Open(t, 0), 8), gputest.Alloc(t, gputest.Open(t, 1), 8)
	_, err := deviceOf([][][]byte{{first, make([]byte, 8)}, {second}})
	require.ErrorContains(t, err, "want one GPU")
	load := func(context.Context, int, int) ([]byte, error) { return first, nil }
	_, err = newStore(&Config{Layers: 1, Experts: 1, Load: load}, nil).load(t.Context(), 0)
	require.ErrorContains(t, err, "needs Config.Arrays")
}
