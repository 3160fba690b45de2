package bench

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/store"
)

const (
	networkPeers   = 4   // readers, and as many owners
	networkRate    = 1e9 // bits per second
	networkTurns   = 20  // a run lasts so many times --turn, because a prompt takes long on these links
	networkPrompts = 64
	promptBlocks   = 32
	promptLoads    = 4 // the most that a reader runs at once
)

var networkCases = []struct {
	name           string
	prompts, loads int
}{
	{"many prompts, 1 load for each reader", networkPrompts, 1},
	{"many prompts, 4 loads for each reader", networkPrompts, promptLoads},
	{"one hot prompt", 1, 1},
}

// network measures what it costs that a prompt comes through the link of one owner.
func (s *storeRun) network() error {
	network, err := harness.NewNetwork(1 + 2*networkPeers)
	if err == nil {
		defer network.Close()
		err = network.Limit(networkRate)
	}
	if err != nil {
		s.result.note("skipped the part network: %v", err)
		return nil
	}
	var times [2][]float64
	for i := range times {
		if times[i], err = s.loadPrompts(network.Hosts, i == 1); err != nil {
			return err
		}
	}
	for n, c := range networkCases {
		for i := range times {
			row := StoreRow{Case: c.name, Who: placementName(i == 1), Value: times[i][n], Unit: nanoseconds}
			row.Bytes = s.promptBytes()
			if i == 0 {
				row.Ratio, row.Of = times[1][n]/times[0][n], "the speed of random"
			}
			s.add(row)
		}
	}
	return nil
}

func (s *storeRun) promptBytes() int {
	return max(int(s.Bytes)/promptBlocks, smallValue) * promptBlocks
}

// loadPrompts returns, for each case, the median time in which all readers together load one more prompt.
func (s *storeRun) loadPrompts(hosts []*harness.Host, random bool) (medians []float64, err error) {
	p := s.newPool(storeKind{name: placementName(random), links: "tcp"})
	defer p.close()
	p.hosts, p.random, p.addr = hosts, random, hosts[0].IP+":0"
	err = p.startMaster()
	readers := make([]*worker, networkPeers)
	for i := 0; i < networkPeers && err == nil; i++ {
		_, err = p.startWorker("owner", int64(2*networkPrompts/networkPeers*s.promptBytes()), 4096)
		if err == nil {
			readers[i], err = p.startWorker("reader", 0, 2*promptLoads*s.promptBytes())
		}
	}
	if err == nil {
		p.client = readers[0]
		_, err = p.order(s.result, "save %d", networkPrompts)
	}
	if err != nil {
		return nil, err
	}
	for _, c := range networkCases {
		s.progress(fmt.Sprintf(": %s, %s", p.name, c.name))
		order := fmt.Sprintf("load %d %d %d", c.prompts, c.loads, networkTurns*s.Turn)
		rounds := make([]float64, s.Rounds)
		for round := range rounds {
			if rounds[round], err = s.loadRound(p, readers, order); err != nil {
				return nil, err
			}
		}
		medians = append(medians, median(rounds))
	}
	return medians, nil
}

func (s *storeRun) loadRound(p *storePool, readers []*worker, order string) (float64, error) {
	for _, w := range readers {
		if err := w.Tell("%s", order); err != nil {
			return 0, err
		}
	}
	var ends []time.Duration
	for _, w := range readers {
		times, err := p.answer(s.result, w, order)
		if err != nil {
			return 0, err
		}
		ends = append(ends, times...)
	}
	if len(ends) == 0 {
		return 0, errors.New("no reader has loaded a prompt")
	}
	return float64(slices.Max(ends)) / float64(len(ends)), nil
}

// prompt returns the blocks of a prompt, in the part of the worker's buffer that belongs to one load.
func (w *storeWorker) prompt(number, load int) []store.Item {
	items, size := make([]store.Item, promptBlocks), len(w.dest)/promptLoads
	for i := range items {
		items[i].Key = fmt.Sprintf("prompt %03d, block %03d", number, i)
	}
	return lay(items, w.dest[load*size:], size/promptBlocks, 1)
}

// savePrompts puts each prompt in one batch. A value begins with its key.
func (w *storeWorker) savePrompts(count int) (err error) {
	for n := 0; n < count && err == nil; n++ {
		items := w.prompt(n, 0)
		for _, item := range items {
			copy(item.Buffers[0], item.Key)
		}
		err = w.client.PutBatch(w.ctx, items, store.PutOptions{})
	}
	return err
}

// loadPrompts reads random prompts, several at once, and returns the times at which they were complete.
func (w *storeWorker) loadPrompts(count, loads int, duration time.Duration) ([]time.Duration, error) {
	var group errgroup.Group
	var wrong atomic.Bool
	ends, begun := make([][]time.Duration, loads), time.Now()
	for load := range loads {
		group.Go(func() error {
			for len(ends[load]) == 0 || time.Since(begun) < duration {
				items := w.prompt(rand.IntN(count), load)
				if err := w.client.GetBatch(w.ctx, items); err != nil {
					return err
				}
				for _, item := range items {
					wrong.CompareAndSwap(false, string(item.Buffers[0][:len(item.Key)]) != item.Key)
				}
				ends[load] = append(ends[load], time.Since(begun))
			}
			return nil
		})
	}
	err := group.Wait()
	w.wrong = wrong.Load()
	return slices.Concat(ends...), err
}
