package elastic

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"sync"

	"github.com/serry-project/serry/transfer"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// replica describes the weights of an expert that some rank holds complete.
type replica struct {
	index    int // layer*Experts + expert
	key      transfer.Key
	size     int
	checksum uint32
}

// store holds this rank's experts, registered for peers to read. An expert enters it only when it is complete and verified.
type store struct {
	cfg    *Config
	engine *transfer.Engine

	serving [][]byte // by index; changed only in Sync
	retired []held   // no longer placed here; freed at the next Sync

	mu   sync.Mutex
	held []held // by index
}

type held struct {
	replica
	bytes []byte // nil if the expert is not here
}

func newStore(cfg *Config, engine *transfer.Engine) *store {
	n := cfg.Layers * cfg.Experts
	return &store{cfg: cfg, engine: engine, serving: make([][]byte, n), held: make([]held, n)}
}

func (s *store) index(layer, expert int) int { return layer*s.cfg.Experts + expert }

func (s *store) name(index int) string {
	return fmt.Sprintf("expert %d of layer %d", index%s.cfg.Experts, index/s.cfg.Experts)
}

func (s *store) alloc(n int) ([]byte, error) {
	if s.cfg.Alloc == nil {
		return make([]byte, n), nil
	}
	b, err := s.cfg.Alloc(n)
	if err == nil && len(b) != n {
		s.free(b)
		return nil, fmt.Errorf("Config.Alloc returned %d bytes, want %d", len(b), n)
	}
	return b, err
}

func (s *store) free(b []byte) {
	if s.cfg.Free != nil {
		s.cfg.Free(b)
	}
}

// load reads an expert from storage, and returns it with its checksum.
func (s *store) load(ctx context.Context, index int) ([]byte, uint32, error) {
	b, err := s.cfg.Load(ctx, index/s.cfg.Experts, index%s.cfg.Experts)
	if err == nil && len(b) == 0 {
		err = errors.New("it has no bytes")
	}
	if err != nil {
		return nil, 0, fmt.Errorf("cannot load %s: %w", s.name(index), err)
	}
	return b, crc32.Checksum(b, castagnoli), nil
}

func (s *store) loadAll(ctx context.Context, experts []int) error {
	for layer := range s.cfg.Layers {
		for _, e := range experts {
			b, checksum, err := s.load(ctx, s.index(layer, e))
			if err == nil {
				err = s.add(s.index(layer, e), b, checksum)
			}
			if err = errors.Join(err, ctx.Err()); err != nil {
				return err
			}
		}
	}
	return nil
}

// add takes over the memory of an expert that is not here.
func (s *store) add(index int, b []byte, checksum uint32) error {
	key, err := s.engine.Register(b, transfer.RegionOptions{ReadOnly: true})
	if err != nil {
		s.free(b)
		return fmt.Errorf("%s: %w", s.name(index), err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held[index] = held{replica{index, key, len(b), checksum}, b}
	return nil
}

func (s *store) has(index int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held[index].bytes != nil
}

// replicas lists what is here, by index.
func (s *store) replicas() (list []replica) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.held {
		if h.bytes != nil {
			list = append(list, h.replica)
		}
	}
	return list
}

// serve makes experts that are here visible to the program. With only, it retires all others.
func (s *store) serve(list []replica, only bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	keep := make([]bool, len(s.held))
	for _, r := range list {
		s.serving[r.index], keep[r.index] = s.held[r.index].bytes, true
	}
	for i, h := range s.held {
		if only && h.bytes != nil && !keep[i] {
			s.retired, s.held[i] = append(s.retired, h), held{}
		}
	}
}

func (s *store) freeRetired() {
	for _, h := range s.retired {
		s.serving[h.index] = nil
		_ = s.engine.Unregister(h.key) // it fails only if the engine is closed, which has unregistered everything
		s.free(h.bytes)
	}
	s.retired = nil
}

func (s *store) close() {
	s.serve(nil, true)
	s.freeRetired()
}
