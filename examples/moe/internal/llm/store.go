package llm

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
)

// expertsPerArena is how many experts are allocated together, so that they share huge pages. Unused ones take only address space.
const expertsPerArena = 16

// ExpertStore owns the experts' memory for a model whose experts move between ranks. An expert is a block of bytes that is equal in every
// process, so it may be copied between processes. The methods are safe for concurrent use.
type ExpertStore struct {
	model *Model
	reads atomic.Int64

	mu     sync.Mutex
	arenas []*kernel.Arena
	free   [][]byte

	fileMu sync.Mutex
	loaded map[[2]int][]byte // by layer and expert: those that were loaded with the model, and that Load has not returned yet
	source *source           // opened when it is first needed
}

// NewExpertStore moves the model's resident experts into a new store, whose Load returns them without reading them again. No expert is
// resident in the model until Use is called for it.
func (m *Model) NewExpertStore() *ExpertStore {
	s := &ExpertStore{model: m, loaded: map[[2]int][]byte{}}
	m.DropExperts(func(l, e int) bool {
		if x := m.layers[l].experts[e].Load(); x != nil {
			s.loaded[[2]int{l, e}], s.arenas = x.packed, append(s.arenas, x.arena)
		}
		return true
	})
	s.reads.Store(int64(len(s.loaded)))
	return s
}

// Alloc returns memory for one expert, with undefined contents.
func (s *ExpertStore) Alloc(bytes int) ([]byte, error) {
	size := s.model.packedExpertBytes()
	if int64(bytes) != size {
		return nil, fmt.Errorf("an expert of this model has %d bytes, not %d", size, bytes)
	}
	if err := CheckMemory("one more expert", size); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.free) == 0 {
		arena, err := kernel.NewArena(expertsPerArena * size)
		if err != nil {
			return nil, err
		}
		s.arenas = append(s.arenas, arena)
		for range expertsPerArena {
			s.free = append(s.free, arena.Take(size))
		}
	}
	b := s.free[0]
	s.free = s.free[1:]
	return b, nil
}

// Free takes back the memory from Alloc or Load, and returns its pages to the system.
func (s *ExpertStore) Free(b []byte) {
	kernel.Release(b)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free = append(s.free, b)
}

// Load reads an expert from the model's files.
func (s *ExpertStore) Load(layer, e int) (b []byte, err error) {
	s.fileMu.Lock()
	defer s.fileMu.Unlock()
	if b, ok := s.loaded[[2]int{layer, e}]; ok {
		delete(s.loaded, [2]int{layer, e})
		return b, nil
	}
	if s.source == nil {
		if s.source, err = s.model.reopen(); err != nil {
			return nil, err
		}
	}
	if b, err = s.Alloc(int(s.model.packedExpertBytes())); err != nil {
		return nil, err
	}
	r, t := reader{files: s.source.files, format: s.model.weights, arena: kernel.ArenaOver(b, nil)}, &s.source.layout.layers[layer]
	r.matrix(t.up[e])
	r.matrix(t.down[e])
	if r.err != nil {
		s.Free(b)
		s.closeSource() // the next call reopens the files, in case they have been restored
		return nil, r.err
	}
	s.reads.Add(1)
	return b, nil
}

// Reads returns how many experts have been read from the model's files, with the model or by Load.
func (s *ExpertStore) Reads() int { return int(s.reads.Load()) }

// Use makes an expert resident with b as its weights, without a copy. b must not be freed until the expert is dropped.
func (s *ExpertStore) Use(layer, e int, b []byte) {
	m, arena := s.model, kernel.ArenaOver(b, nil)
	x := &expert{up: arena.NewMatrix(m.weights, m.upWidth(), m.Hidden), down: arena.NewMatrix(m.weights, m.Hidden, m.FFN), packed: b}
	if m.layers[layer].experts[e].Swap(x) == nil {
		m.resident.Add(m.ExpertBytes())
	}
}

// Close drops all experts from the model. No pass may run meanwhile.
func (s *ExpertStore) Close() {
	s.model.DropExperts(func(_, _ int) bool { return true })
	s.fileMu.Lock()
	defer s.fileMu.Unlock()
	s.closeSource()
}

func (s *ExpertStore) closeSource() {
	if s.source != nil {
		s.source.close()
		s.source = nil
	}
}
