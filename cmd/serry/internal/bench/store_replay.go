package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/sim/replay"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
)

const (
	replayRequests = 6000
	replayTokens   = 512 // in a block
	replayRanks    = 2
	replayValue    = 64         // bytes; hit rates depend only on how many values fit
	replayOnDisk   = 4096 + 512 // what such a value takes on a disk
)

// readStoreTrace returns the requests to replay.
func readStoreTrace(path string) ([]replay.Request, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	trace, err := replay.Read(file, replayTokens)
	if err != nil {
		return nil, err
	}
	requests := trace.Requests[:min(len(trace.Requests), replayRequests)]
	if !slices.ContainsFunc(requests, func(r replay.Request) bool { return len(r.Keys) > 0 }) {
		return nil, fmt.Errorf("no request has hash_ids for a whole block of %d tokens", replayTokens)
	}
	return requests, nil
}

// replayCase is a pool for one replay. Its sizes are in blocks.
type replayCase struct {
	name           string
	owners, memory int // memory is that of all owners
	disks          []int
	random         bool
	loss           bool // an owner is lost and replaced after two thirds of the requests
	window         bool // also report the twelfth of the requests that follows that moment
}

func placementName(random bool) string {
	if random {
		return "serry, random"
	}
	return "serry"
}

func (s *storeRun) replayMemory() error {
	var cases []replayCase
	for _, n := range []int{s.Blocks / 10, s.Blocks / 3, s.Blocks} {
		name := fmt.Sprintf("room for %d blocks", n)
		cases = append(cases, replayCase{name: name, owners: 8, memory: n, window: n == s.Blocks})
	}
	lost := replayCase{name: "one owner of 8 is lost", owners: 8, memory: s.Blocks, loss: true, window: true}
	spread := lost
	spread.random = true
	return s.replayAll(append(cases, lost, spread)...)
}

func (s *storeRun) replayDisks() error {
	equal, small, memory := s.Blocks/8, s.Blocks/26, s.Blocks/10
	large := 4 * small
	return s.replayAll(
		replayCase{name: "equal disks", owners: 4, memory: memory, disks: []int{equal, equal, equal, equal}},
		replayCase{name: "one small disk", owners: 4, memory: memory, disks: []int{large, large, large, small}})
}

func (s *storeRun) replayAll(cases ...replayCase) error {
	if s.requests == nil {
		s.result.note("skipped the part %s: it needs --trace", s.part)
		return nil
	}
	for _, c := range cases {
		if err := s.replay(c); err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
	}
	return nil
}

func (s *storeRun) replay(c replayCase) error {
	p, line := &replayPool{replayCase: c, ctx: s.ctx}, progress.On(s.o.Progress)
	defer p.close()
	defer line.Clear()
	err := p.start(s.DiskDir)
	hits, at := make([]int, len(s.requests)), len(s.requests)*2/3
	for n := 0; n < len(hits) && err == nil; n++ {
		if n%100 == 0 {
			line.Say("store: %s, request %d of %d", c.name, n+1, len(hits))
		}
		if c.loss && n == at {
			err = errors.Join(p.clients[0].Close(), p.addOwner(0))
		}
		if err == nil {
			hits[n], err = p.serve(s.requests[n])
		}
	}
	if err != nil {
		return err
	}
	report := func(name string, from, to int) {
		var usable, blocks float64
		for n := from; n < to; n++ {
			usable, blocks = usable+float64(hits[n]), blocks+float64(len(s.requests[n].Keys))
		}
		s.add(StoreRow{Case: name, Who: placementName(c.random), Value: 100 * usable / max(blocks, 1), Unit: usableHits})
	}
	if !c.loss {
		report(c.name, 0, len(hits))
	}
	if to := at + max(len(hits)/12, 1); c.window {
		report(fmt.Sprintf("%s, requests %d to %d", c.name, at+1, to), at, to)
	}
	return nil
}

// replayPool is a master, its owners and an engine's client, all in this process.
type replayPool struct {
	replayCase
	ctx     context.Context
	dir     string
	master  *master.Master
	clients []*store.Client // the owners first
	engine  *store.Client
}

func (p *replayPool) start(diskDir string) (err error) {
	// The replay is much faster than its trace, so leases are short too.
	p.master, err = master.Start(p.ctx, master.Config{LeaseTime: 300 * time.Millisecond, RandomPlacement: p.random})
	if err == nil && p.disks != nil {
		p.dir, err = os.MkdirTemp(diskDir, "serry-bench-")
	}
	for i := 0; i < p.owners && err == nil; i++ {
		err = p.addOwner(i)
	}
	if err == nil {
		p.engine, err = p.open(store.Config{})
	}
	return err
}

func (p *replayPool) addOwner(i int) error {
	cfg := store.Config{Memory: int64(p.memory * replayRanks * replayValue / p.owners)}
	if p.disks != nil {
		cfg.DiskDir, cfg.DiskBytes = filepath.Join(p.dir, fmt.Sprint(i)), int64(p.disks[i]*replayRanks*replayOnDisk)
	}
	_, err := p.open(cfg)
	return err
}

func (p *replayPool) open(cfg store.Config) (*store.Client, error) {
	cfg.Master = p.master.Addr()
	c, err := store.Open(p.ctx, cfg)
	if err == nil {
		p.clients = append(p.clients, c)
	}
	return c, err
}

func (p *replayPool) close() {
	for _, c := range p.clients {
		for _, s := range c.Segments() { // so that Close saves nothing
			_ = s.Unmount()
		}
		_ = c.Close()
	}
	if p.master != nil {
		_ = p.master.Close()
	}
	_ = os.RemoveAll(p.dir)
}

// serve makes the calls of vLLM's connector for one request, and returns its usable blocks.
func (p *replayPool) serve(r replay.Request) (hits int, err error) {
	var all []store.Item
	var ranks [replayRanks][]store.Item
	for _, block := range r.Keys {
		for rank := range ranks {
			item := store.Item{Key: fmt.Sprintf("model@tp_rank:%d@%048x", rank, uint64(block))}
			all, ranks[rank] = append(all, item), append(ranks[rank], item)
		}
	}
	if err := p.engine.ExistsBatch(p.ctx, all); err != nil {
		return 0, err
	}
	hits = beforeFirstError(all) / replayRanks
	for _, items := range ranks {
		if hits, err = p.load(items[:hits]); err != nil {
			return 0, err
		}
	}
	for _, items := range ranks {
		if err := p.save(items[hits:]); err != nil {
			return 0, err
		}
	}
	return hits, nil
}

func beforeFirstError(items []store.Item) (n int) {
	for n < len(items) && items[n].Err == nil {
		n++
	}
	return n
}

// load returns how many of the first items it could read. Each value is its own key.
func (p *replayPool) load(items []store.Item) (int, error) {
	if err := p.engine.GetBatch(p.ctx, items); err != nil && !errors.Is(err, store.ErrNotFound) {
		return 0, err
	}
	for _, item := range items {
		if item.Err == nil && string(item.Buffers[0]) != item.Key {
			return 0, fmt.Errorf("the value of %s differs from what was put", item.Key)
		}
	}
	return beforeFirstError(items), nil
}

func (p *replayPool) save(items []store.Item) error {
	if err := p.engine.ExistsBatch(p.ctx, items); err != nil {
		return err
	}
	items = slices.DeleteFunc(items, func(item store.Item) bool { return item.Err == nil })
	for i := range items {
		items[i].Buffers = [][]byte{[]byte(items[i].Key)}
	}
	if err := p.engine.PutBatch(p.ctx, items, store.PutOptions{}); !errors.Is(err, store.ErrExists) {
		return err
	}
	return nil
}
