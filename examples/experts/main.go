// Command experts is a mixture-of-experts worker. When a rank dies, the others repeat the step and restore
// the lost replicas. A replacement then fetches its experts from them while they serve. After SIGTERM, a rank
// hands its experts over and exits with 0. A rank whose experts are broken exits with their error.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/pg"
)

const experts, hidden = 12, 4

// load stands for reading a checkpoint. Expert e has one weight, and multiplies its rows by e+1.
func load(_ context.Context, _, expert int) ([]byte, error) { return []byte{byte(expert + 1)}, nil }

// expert stands for a kernel, which can fail. It computes one row.
var expert = func(weights []byte, x, y []float32) error {
	for i := range x {
		y[i] = float32(weights[0]) * x[i]
	}
	return nil
}

// computeRow keeps an expert's error from failing the step on all ranks. If the expert also fails on zeros, this
// rank exits, and the others use the replicas. A row that fails twice is bad: NaN tells that to its sender alone.
func computeRow(weights []byte, x, y []float32) {
	if expert(weights, x, y) == nil {
		return
	}
	check(expert(weights, make([]float32, hidden), y))
	if err := expert(weights, x, y); err != nil {
		log.Print(err)
		y[0] = float32(math.NaN())
	}
}

func main() {
	ctx := context.Background()
	cfg, err := pg.FromEnv(ctx)
	check(err)
	w, err := pg.Join(ctx, cfg)
	check(err)
	stopping, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	buf, err := ep.New(ctx, w.Group, ep.Config{
		Experts: experts, TopK: 2, Hidden: hidden, Replicas: 2, Policy: ep.Rerun, Uncovered: ep.Error,
	})
	check(err)
	repair := elastic.Config{Layers: 1, Experts: experts, Slots: 9, Load: load, AvoidSlowRanks: true}
	if !w.Joined().Replacement {
		repair.Initial = buf.Config().Placement
	}
	m, err := elastic.New(ctx, w.Group, repair)
	check(err)
	if !w.Joined().Replacement { // a replacement skips opening collectives: the others are in the loop
		_, err = w.Barrier(ctx)
		check(err)
	}

	compute := func(h ep.Handle, y []float32) error {
		for _, b := range h.Blocks() { // the rows of one of this rank's experts
			weights := m.Expert(0, b.Expert)
			for row := b.Offset; row < b.Offset+b.Count; row++ {
				computeRow(weights, h.X()[row*hidden:][:hidden], y[row*hidden:][:hidden])
			}
		}
		return nil
	}
	token, sum := []float32{1, 2, 3, 4}, make([]float32, hidden)
	for range time.Tick(10 * time.Millisecond) {
		_, err = w.Boundary(ctx, nil) // replacements enter here
		check(err)
		status, err := m.Sync(ctx) // finished copies enter service here
		check(err)
		if stopping.Err() != nil && drained(m) {
			break
		}
		if status.Changed {
			check(buf.SetPlacement(m.Placement(0)))
		}
		chosen := []int32{rand.Int32N(experts), rand.Int32N(experts)}
		m.Observe(0, chosen)
		buf.SetLayer(0) // ranks in different layers exchange no rows
		report, err := ep.Step(ctx, buf, token, chosen, []float32{1, 1}, compute, &ep.Output{Y: sum})
		if errors.As(err, new(*ep.ErrPoisoned)) { // some rank could not do its part; the next step works
			log.Print(err)
			continue
		}
		check(err)
		if math.IsNaN(float64(sum[0])) {
			log.Printf("experts %v failed on this rank's token", chosen)
		} else if sum[0] != float32(chosen[0]+chosen[1]+2) {
			log.Fatalf("experts %v gave %v", chosen, sum)
		}
		if status.Changed {
			fmt.Printf("rank %d (pid %d): %d experts here, %d ranks, survives a loss: %v\n",
				w.Rank(), os.Getpid(), len(buf.Experts()), report.Active.Len(), status.SurvivesRank)
		}
	}
	check(w.Leave(ctx))
	fmt.Printf("rank %d (pid %d): drained\n", w.Rank(), os.Getpid())
}

var warning sync.Once

// drained reports whether this rank can leave. While the others lack the room, it goes on serving.
func drained(m *elastic.Manager) bool {
	done, err := m.Drain()
	if err != nil {
		warning.Do(func() { log.Print(err) })
	}
	return done
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
