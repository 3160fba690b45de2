package elastic

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

// replica describes a complete copy of an expert's weights on some rank.
type replica struct {
	index    int            // layer*Experts + expert
	keys     []transfer.Key // the key with which peers read each of the expert's memory ranges
	size     int
	checksum uint32
}

func indices(replicas []replica) []int {
	list := make([]int, len(replicas))
	for i, r := range replicas {
		list[i] = r.index
	}
	return list
}

// memory locates the weights of an expert. They are either one block from Load or Alloc, or one slot in each array of the expert's layer.
type memory struct {
	parts [][]byte // nil if the expert has no memory on this rank
	slot  int
}

func (m memory) size() (n int) {
	for _, part := range m.parts {
		n += len(part)
	}
	return n
}

func (m memory) checksum() (uint32, error) { return verified.SumAnywhere(0, m.parts...) }

// store holds this rank's experts, registered for peers to read. An expert enters it only when it is complete and verified. mu guards
// held, which the worker adds to. The Manager's goroutine owns serving and retired.
type store struct {
	cfg    *Config
	engine *transfer.Engine

	arrays *arrays // nil without Config.Arrays
	gpu    gpuOrder

	open     context.Context // ends in close
	stopOpen context.CancelFunc

	serving    []memory    // the experts that the program sees, by replica.index; only Sync changes it
	retired    []held      // experts that the placement no longer has on this rank; the next Sync frees them
	loadFailed atomic.Bool // see member.loadFailed
	freeing    sync.WaitGroup
	loading    sync.Mutex    // held while a call of loadWithin reads from storage, also after its timeout
	lateLoads  int           // how many have timed out; loading guards it
	reading    atomic.Bool   // a call of loadWithin waits for storage
	hung       atomic.Bool   // one that has timed out has not returned
	loaded     atomic.Uint64 // see ballot.loaded

	directory   directory
	published   []byte         // its contents
	directories []transfer.Key // of all that are readable, the oldest first

	mu    sync.Mutex
	held  []*held // all complete experts on this rank, by replica.index
	count int     // of those
}

type held struct {
	replica
	memory memory
}

func newStore(cfg *Config, engine *transfer.Engine) *store {
	n := cfg.Layers * cfg.Experts
	s := &store{cfg: cfg, engine: engine, arrays: newArrays(cfg), serving: make([]memory, n), held: make([]*held, n)}
	s.open, s.stopOpen = context.WithCancel(context.Background())
	return s
}

func (s *store) index(layer, expert int) int { return layer*s.cfg.Experts + expert }

func (s *store) name(index int) string {
	return fmt.Sprintf("expert %d of layer %d", index%s.cfg.Experts, index/s.cfg.Experts)
}

func (s *store) alloc(ctx context.Context, index, n int) (memory, error) {
	switch {
	case s.arrays != nil:
		return s.arrays.take(ctx, index/s.cfg.Experts)
	case s.cfg.Alloc == nil:
		return memory{parts: [][]byte{make([]byte, n)}}, nil
	}
	b, err := s.cfg.Alloc(n)
	m := memory{parts: [][]byte{b}}
	if err != nil {
		return memory{}, err
	}
	if len(b) != n {
		err = fmt.Errorf("Config.Alloc returned %d bytes, want %d", len(b), n)
	}
	if err = cmp.Or(err, requireHost(b)); err != nil {
		s.free(index, m)
		return memory{}, err
	}
	return m, nil
}

func (s *store) free(index int, m memory) {
	if s.arrays != nil {
		s.arrays.mark(index/s.cfg.Experts, m.slot, slotFree)
	} else if s.cfg.Free != nil {
		s.cfg.Free(m.parts[0])
	}
}

var errNoStorage = errors.New("no other rank has given it, and there is no Config.Load or Config.LoadSlot")

// load reads an expert from storage.
func (s *store) load(ctx context.Context, index int) (memory, error) {
	layer, expert := index/s.cfg.Experts, index%s.cfg.Experts
	m, err := memory{parts: make([][]byte, 1)}, errNoStorage
	if s.cfg.Load != nil {
		err = guarded(func() (err error) {
			m.parts[0], err = s.cfg.Load(ctx, layer, expert)
			return err
		})
		if err == nil && m.size() == 0 {
			err = errors.New("it has no bytes")
		} else if err == nil {
			if err = requireHost(m.parts[0]); err != nil {
				s.free(index, m)
			}
		}
	} else if s.cfg.LoadSlot != nil {
		if m, err = s.arrays.take(ctx, layer); err != nil {
			return memory{}, err
		}
		err = guarded(func() error { return s.cfg.LoadSlot(ctx, layer, expert, m.slot) })
		if late := s.gpu.await(0); late != nil { // its copies may still run, so the slot stays taken
			err = late
		} else if err != nil {
			s.free(index, m)
		}
	}
	if err != nil {
		return memory{}, fmt.Errorf("cannot load %s: %w", s.name(index), err)
	}
	return m, nil
}

// loadWithin is load with a timeout, so that storage that hangs on one host does not hold up the repair on all.
// The memory of a call that has timed out stays taken until that call returns, and no other load starts meanwhile.
// The timeout then doubles, so that storage that is only slow gives the expert in the end.
func (s *store) loadWithin(ctx context.Context, index int, timeout time.Duration) (memory, error) {
	if !s.loading.TryLock() {
		return memory{}, fmt.Errorf("cannot load %s: an earlier load has not returned yet", s.name(index))
	}
	timeout = max(timeout, timeout<<min(s.lateLoads, 10)) // the product may overflow
	type outcome struct {
		memory
		err error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s.reading.Store(true)
	defer s.reading.Store(false)
	returned, abandoned := make(chan outcome), make(chan struct{})
	go func() {
		defer bug.Caught()
		m, err := s.load(ctx, index)
		select {
		case returned <- outcome{m, err}:
			return
		case <-abandoned:
		}
		if err == nil {
			s.free(index, m)
		}
		s.hung.Store(false)
		s.loading.Unlock()
	}()
	select {
	case o := <-returned:
		s.loading.Unlock()
		return o.memory, o.err
	case <-time.After(timeout):
		s.lateLoads++
		s.hung.Store(true)
		close(abandoned)
		return memory{}, fmt.Errorf("cannot load %s within %v; check the storage", s.name(index), timeout)
	}
}

// isDistrusted returns member.loadFailed.
func (s *store) isDistrusted() bool { return s.loadFailed.Load() || s.hung.Load() }

// guarded turns a panic into an error. Otherwise one damaged file would end each rank in turn that gets its expert.
func guarded(load func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
		}
	}()
	return load()
}

func (s *store) loadAll(ctx context.Context, experts []int) error {
	for layer := range s.cfg.Layers {
		for _, e := range experts {
			m, err := s.load(ctx, s.index(layer, e))
			if err == nil {
				err = s.addLoaded(s.index(layer, e), m)
			}
			if err = errors.Join(err, ctx.Err()); err != nil {
				return err
			}
		}
	}
	return nil
}

// adoptLoaded adds the experts that the program has put into its arrays.
func (s *store) adoptLoaded() error {
	if err := s.gpu.await(s.gpu.stream); err != nil { // the program may also still be clearing the free slots
		return err
	}
	for layer := range s.cfg.Layers {
		for slot, e := range s.cfg.Loaded {
			s.arrays.mark(layer, slot, slotUsed)
			if err := s.addLoaded(s.index(layer, e), s.arrays.at(layer, slot)); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *store) addLoaded(index int, m memory) error {
	sum, err := m.checksum()
	if err != nil {
		s.free(index, m)
		return fmt.Errorf("%s: %w", s.name(index), err)
	}
	return s.add(index, m, sum)
}

// add puts an expert that the store does not hold yet into it. The store owns the memory from then on.
func (s *store) add(index int, m memory, checksum uint32) error {
	h := held{replica{index: index, size: m.size(), checksum: checksum}, m}
	for _, part := range m.parts {
		key, err := s.engine.Register(part, transfer.RegionOptions{ReadOnly: true})
		if err != nil {
			s.unregister(h)
			s.free(index, m)
			return fmt.Errorf("%s: %w", s.name(index), err)
		}
		h.keys = append(h.keys, key)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held[index] = &h
	s.count++
	return nil
}

func (s *store) unregister(h held) {
	for _, key := range h.keys {
		_ = s.engine.Unregister(key) // it fails only if the engine is closed, which has unregistered everything
	}
}

func (s *store) has(index int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held[index] != nil
}

// replicas lists the experts that the store holds, in ascending order of their index.
func (s *store) replicas() (list []replica) {
	s.mu.Lock()
	defer s.mu.Unlock()
	list = make([]replica, 0, s.count)
	for _, h := range s.held {
		if h != nil {
			list = append(list, h.replica)
		}
	}
	return list
}

// serve makes the given experts, which the store must hold, visible to the program. If only is set, it retires all other experts.
func (s *store) serve(list []int, only bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	keep := make([]bool, len(s.held))
	for _, index := range list {
		s.serving[index], keep[index] = s.held[index].memory, true
	}
	for i, h := range s.held {
		if only && h != nil && !keep[i] {
			s.retired, s.held[i], s.count = append(s.retired, *h), nil, s.count-1
			if s.arrays != nil {
				s.arrays.mark(i/s.cfg.Experts, h.memory.slot, slotRetired)
			}
		}
	}
}

// freeRetired frees in the background, because that waits for the peers that are reading the experts, and for the
// GPU's work on them. After an error, the experts stay retired.
func (s *store) freeRetired() error {
	retired := s.retired
	if len(retired) == 0 {
		return nil
	}
	lastUse, err := s.gpu.mark(s.gpu.stream)
	if err != nil {
		return err
	}
	for _, h := range retired {
		s.serving[h.index] = memory{}
	}
	s.retired = nil
	s.freeing.Go(func() {
		defer bug.Caught()
		unfinished := outwait(s.open, lastUse)
		for _, h := range retired {
			s.unregister(h)
			if unfinished == nil {
				s.free(h.index, h.memory)
			} else { // the GPU has failed, or the store is closed
				s.arrays.mark(h.index/s.cfg.Experts, h.memory.slot, slotUsed)
			}
		}
	})
	return nil
}

// rewrite drops the experts that are not in service, calls write for the others, and computes their checksums again.
func (s *store) rewrite(write func() error) error {
	if err := cmp.Or(s.gpu.await(s.gpu.stream), s.freeRetired()); err != nil {
		return err
	}
	s.serve(slices.DeleteFunc(indices(s.replicas()), func(index int) bool { return s.serving[index].parts == nil }), true)
	if err := s.freeRetired(); err != nil {
		return err
	}
	s.freeing.Wait()
	err := cmp.Or(write(), s.gpu.await(s.gpu.stream))
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.held {
		if h != nil && err == nil {
			h.checksum, err = h.memory.checksum()
		}
	}
	return err
}

func (s *store) close() {
	s.loading.Lock() // the program may free its arrays afterwards
	defer s.loading.Unlock()
	s.unpublish(0)
	s.serve(nil, true)
	s.stopOpen()
	s.gpu.device = nil // no slot is used again, so nothing waits for the GPU
	_ = s.freeRetired()
	s.freeing.Wait()
}
