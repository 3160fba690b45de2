// Command experts is a mixture-of-experts worker. When a rank dies, the others repeat the step and restore
// the lost replicas. A replacement then fetches its experts from them while they serve. After SIGTERM, a rank
// hands its experts over and exits with 0.
package main

import (
	"context"
	"fmt"
	"log"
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
			weight := float32(m.Expert(0, b.Expert)[0])
			for i := b.Offset * hidden; i < (b.Offset+b.Count)*hidden; i++ {
				y[i] = weight * h.X()[i]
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
		report, err := ep.Step(ctx, buf, token, chosen, []float32{1, 1}, compute, &ep.Output{Y: sum})
		check(err)
		if sum[0] != float32(chosen[0]+chosen[1]+2) {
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
