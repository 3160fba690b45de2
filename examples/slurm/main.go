// Command slurm is an example job for a batch scheduler. It survives the loss of ranks, saves its step number when it gets SIGUSR1 or
// SIGTERM, and resumes from that step when it is started again. Its argument is the checkpoint's path, on a file system that all nodes
// share.
package main

import (
	"cmp"
	"context"
	"errors"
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
	if len(os.Args) != 2 {
		log.Fatal("usage: slurm CHECKPOINT")
	}
	ctx, checkpoint := context.Background(), os.Args[1]
	warned, ended := make(chan os.Signal, 1), make(chan os.Signal, 1)
	signal.Notify(warned, syscall.SIGUSR1)
	signal.Notify(ended, syscall.SIGTERM, syscall.SIGINT)
	cfg, err := pg.FromEnv(ctx)
	check(err)
	// A replacement runs in a job of its own. It must not go on, and overwrite the checkpoint, after this job has ended.
	cfg.MinSize = cmp.Or(cfg.MinSize, cfg.Size/2+1)
	w, err := pg.Join(ctx, cfg)
	check(err)
	state := w.Joined().Attach // a replacement continues where the others are
	if !w.Joined().Replacement {
		state, _ = os.ReadFile(checkpoint) // the file does not exist at the first start
	}
	step, _ := strconv.Atoi(string(state))
	stop := int64(0)
	// over reports whether the world has become too small because the job's other ranks have stopped a step earlier.
	over := func(err error) bool { return errors.Is(err, pg.ErrNoQuorum) && stop+received(ended) > 0 }
	for epoch := uint64(0); ; time.Sleep(50 * time.Millisecond) {
		// A signal reaches the ranks at different steps, so they agree on it in an all_reduce. Only the ranks that get SIGTERM stop,
		// because a replacement may run in another job, which has its own time limit.
		stop = received(ended)
		signals := []int64{received(warned) + stop}
		res, err := w.AllReduce(ctx, pg.I64(signals), pg.I64(signals), pg.Max)
		if over(err) {
			return
		}
		check(err)
		save, first := signals[0] > 0, res.Active.Slots()[0] == w.Rank()
		if res.Epoch != epoch {
			epoch = res.Epoch
			fmt.Printf("rank %d (pid %d), step %d: %d ranks\n", w.Rank(), os.Getpid(), step, res.Active.Len())
		}
		step++
		if first && save {
			check(os.WriteFile(checkpoint+".new", []byte(strconv.Itoa(step)), 0o644))
			check(os.Rename(checkpoint+".new", checkpoint))
			fmt.Printf("saved step %d\n", step)
		}
		if stop > 0 {
			check(w.Leave(ctx))
			return
		}
		_, err = w.Boundary(ctx, func() []byte { return []byte(strconv.Itoa(step)) })
		if over(err) {
			return
		}
		check(err)
	}
}

// received returns 1 if a signal has arrived since the last call, and otherwise 0.
func received(signals <-chan os.Signal) int64 {
	select {
	case <-signals:
		return 1
	default:
		return 0
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
