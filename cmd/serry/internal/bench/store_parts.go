package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/store"
)

// master measures the throughput of a master that runs on one core. This process makes the calls, and holds the pool's memory.
func (s *storeRun) master() error {
	const callers, batch = 4, 128
	p := s.newPool(goStore)
	defer p.close()
	p.oneCore = true
	if err := p.startMaster(); err != nil {
		return err
	}
	client, err := store.Open(s.ctx, store.Config{Master: p.addr, Memory: 1 << 30})
	if err != nil {
		return err
	}
	defer client.Close()
	// Each caller has its own keys, which the puts create and the removals use up.
	batches := min(max(1, int(time.Duration(s.Rounds)*s.Turn/time.Millisecond)), 2000)
	for _, op := range []struct {
		name string
		call func(context.Context, []store.Item) error
	}{
		{"put", func(ctx context.Context, items []store.Item) error {
			return client.PutBatch(ctx, items, store.PutOptions{})
		}},
		{"exists", client.ExistsBatch},
		{"get", client.GetBatch},
		{"remove", func(ctx context.Context, items []store.Item) error {
			return client.RemoveBatch(ctx, items, store.RemoveOptions{})
		}},
	} {
		work := make([][]store.Item, callers)
		for i := range work {
			work[i] = smallItems(i*batches*batch, batches*batch, op.name == "put")
		}
		_, before, err := cpu(p.master.Pid())
		if err != nil {
			return err
		}
		begun := time.Now()
		group, ctx := errgroup.WithContext(s.ctx)
		for _, items := range work {
			group.Go(func() error {
				for items := range slices.Chunk(items, batch) {
					if err := errors.Join(op.call(ctx, items), items[0].Err); err != nil {
						return err
					}
				}
				return nil
			})
		}
		failed := group.Wait()
		elapsed := time.Since(begun)
		_, after, err := cpu(p.master.Pid())
		if err := errors.Join(failed, err); err != nil {
			return err
		}
		for _, items := range work {
			if op.name == "get" && !rightItems(items) {
				s.result.violate("master, get: a value differs from what was put")
			}
		}
		for i, spent := range []time.Duration{elapsed, after - before} {
			rate := float64(callers*batches*batch) / spent.Seconds()
			s.add(StoreRow{Case: fmt.Sprintf("%s x %d, %s", op.name, batch, []string{"clock", "master's CPU time"}[i]), Who: p.name,
				Value: rate, Unit: "keys/s"})
		}
	}
	return nil
}

// serry returns serry's contestant for the parts that run only one: the Python one if it is installed, and otherwise the Go one.
func (s *storeRun) serry() storeKind {
	if len(s.kinds) > 1 && s.kinds[1].name != mooncakeName {
		return s.kinds[1]
	}
	return goStore
}

func (s *storeRun) scale() error {
	for _, objects := range s.Objects {
		if err := s.scaleTo(s.serry(), objects); err != nil {
			return err
		}
	}
	if last := s.kinds[len(s.kinds)-1]; last.name == mooncakeName && len(s.Objects) > 0 {
		return s.scaleTo(last, min(slices.Min(s.Objects), 100_000))
	}
	return nil
}

func (s *storeRun) scaleTo(kind storeKind, objects int) error {
	s.progress(fmt.Sprintf(": %s with %d objects", kind.name, objects))
	full, empty := s.newPool(kind), s.newPool(kind)
	defer full.close()
	defer empty.close()
	memory := 64<<20 + 4*smallValue*int64(objects)
	if err := errors.Join(full.start(memory, true, workerBuffer), empty.start(memory, true, workerBuffer)); err != nil {
		return err
	}
	before, err1 := residentBytes(full.master.Pid())
	err2 := full.fill(s.result, objects)
	after, err3 := residentBytes(full.master.Pid())
	if err := errors.Join(err1, err2, err3); err != nil {
		return err
	}
	var medians [2][]float64
	for turn := range 2 * s.Rounds {
		times, err := []*storePool{full, empty}[turn%2].order(s.result, "run put 1 %d 1000 0 0", smallValue)
		if err != nil {
			return err
		}
		medians[turn%2] = append(medians[turn%2], medianTime(times))
	}
	if _, err := full.order(s.result, "check 0 1000"); err != nil { // The oldest objects would be the first to be evicted.
		return err
	}
	name := fmt.Sprintf("%d objects: ", objects)
	each := StoreRow{Case: name + "master memory", Who: kind.name, Value: float64(after-before) / float64(objects), Unit: "B each"}
	put := StoreRow{Case: name + "put", Who: kind.name, Ratio: medianRatio(medians[0], medians[1]), Of: "the time in a new pool", Unit: nanoseconds}
	put.Value = median(medians[0])
	s.add(each)
	s.add(put)
	return nil
}

func (s *storeRun) restart() error {
	for _, own := range []bool{true, false} {
		if err := s.restartWith(own); err != nil {
			return err
		}
	}
	return nil
}

func (s *storeRun) restartWith(own bool) error {
	dir, err := os.MkdirTemp("", "serry-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	p := s.newPool(s.serry())
	defer p.close()
	p.dir = dir
	if err := p.start(64<<20+4*smallValue*int64(s.RestartObjects), own, workerBuffer); err != nil {
		return err
	}
	if err := p.fill(s.result, s.RestartObjects); err != nil {
		return err
	}
	var times []float64
	for range min(s.Rounds, 3) {
		begun := time.Now()
		p.master.Signal(syscall.SIGKILL)
		<-p.master.Done()
		if err := p.startMaster(); err != nil {
			return err
		}
		if _, err := p.order(s.result, "check 0 %d", s.RestartObjects); err != nil {
			return err
		}
		times = append(times, float64(time.Since(begun)))
	}
	row := StoreRow{Case: fmt.Sprintf("%d objects in %s process, slowest of %d", s.RestartObjects, map[bool]string{true: "the client's", false: "another"}[own],
		len(times)), Who: p.name, Value: slices.Max(times), Unit: nanoseconds}
	s.add(row)
	return nil
}
