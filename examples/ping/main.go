// Command ping counts the live ranks in each step. It is an example of a program that keeps running when other ranks die.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/serry-project/serry/pg"
)

func main() {
	ctx := context.Background() // for the operations: canceling one would fail the group on all ranks
	stop, _ := signal.NotifyContext(ctx, syscall.SIGINT, syscall.SIGTERM)
	cfg, err := pg.FromEnv(stop) // RANK, WORLD_SIZE and the rendezvous, as the launcher sets them
	check(err)
	w, err := pg.Join(stop, cfg) // initial ranks wait for each other; a replacement joins at the others' next Boundary
	check(err)
	step, _ := strconv.Atoi(string(w.Joined().Attach)) // the step that the other ranks have reached; 0 for an initial rank
	for epoch := uint64(0); stop.Err() == nil; time.Sleep(10 * time.Millisecond) {
		one, sum := []float32{1}, []float32{0}
		res, err := w.AllReduce(ctx, pg.F32(sum), pg.F32(one), pg.Sum) // sums over the live ranks; all get the same result
		check(err)
		if res.Epoch != epoch {
			epoch = res.Epoch
			fmt.Printf("rank %d (pid %d), step %d: %v of ranks %v (epoch %d)\n", w.Rank(), os.Getpid(), step, sum[0], res.Active, epoch)
		}
		step++
		_, err = w.Boundary(ctx, func() []byte { return []byte(strconv.Itoa(step)) }) // replacements join here, and receive the step
		check(err)
	}
	check(w.Leave(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
