// Command experts is a mixture-of-experts worker. When a rank dies, the others repeat the step and restore its
// experts, and a replacement joins while they serve. After SIGTERM, a rank hands its experts over and exits with 0.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/ep/moe"
	"github.com/serry-project/serry/pg"
)

var model = moe.Model{
	Shape: ep.Config{Experts: 12, TopK: 2, Hidden: 1},
	Weights: elastic.Config{Layers: 3, Slots: 6, Load: func(_ context.Context, layer, expert int) ([]byte, error) {
		return []byte{byte(expert)}, nil // read a checkpoint here
	}},
	Expert: func(layer int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
		for i, x := range ep.As[float32](rows.X.Data) {
			ep.As[float32](y.Data)[i] = x * float32(weights[0][0])
		}
		return nil
	},
}

func forward(step moe.Step) { // one batch through all layers
	x := []float32{1}
	for layer := range model.Weights.Layers {
		batch := ep.Batch{X: pg.F32(x), Experts: []int32{2, 8}, Weights: []float32{1, 1}}
		if err := step(layer, batch, &ep.Output{Y: x}); err != nil {
			log.Print(err)
			return
		}
	}
	fmt.Printf("pid %d: %v\n", os.Getpid(), x[0])
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	passes := make(chan moe.Pass)
	go func() {
		for range time.Tick(time.Second) {
			passes <- forward
		}
	}()
	cfg, err := pg.FromEnv(ctx)
	check(err)
	world, err := pg.Join(ctx, cfg)
	check(err)
	check(moe.Serve(ctx, world, model, passes))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
