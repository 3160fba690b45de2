package host

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/bug"
)

// DeathWatch detects the death of peers on this host. It waits on their death words, which are robust futex words that the kernel marks
// when their owner dies (see RegisterRobust). It uses one sleeping goroutine, and so one thread, for every 127 words.
//
// All methods may be called from any goroutine, including from the callback.
type DeathWatch struct {
	onDeath func(id uint64)

	mu     sync.Mutex
	shards []*deathShard
	closed bool
}

// deathShard is a set of words that one goroutine sleeps on. The words are read only while mu is held or waiting is set.
type deathShard struct {
	control *atomic.Uint32 // the first word of every wait; kick changes it to wake the goroutine

	mu      sync.Mutex
	idle    sync.Cond // signalled when waiting becomes false
	waiting bool
	rounds  uint64 // how often waiting has become false
	closed  bool
	ids     []uint64
	words   []*atomic.Uint32

	// Scratch space of run.
	snap []*atomic.Uint32
	vals []uint32
	dead []uint64
}

// NewDeathWatch returns a watch without peers. onDeath is called once for each id, on a goroutine of the watch. It should return quickly,
// because it delays the reports of other deaths.
func NewDeathWatch(onDeath func(id uint64)) (*DeathWatch, error) {
	return &DeathWatch{onDeath: onDeath}, nil
}

// Add watches a death word under an id of the caller's choice, which must not be in use. The caller must keep the word mapped until Remove
// or Close has returned, even after its death was reported. A word that is already marked is reported at once.
func (w *DeathWatch) Add(id uint64, word *atomic.Uint32) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return fmt.Errorf("host: death watch: add %d: the watch is closed", id)
	}
	for _, s := range w.shards {
		if s.has(id) {
			return fmt.Errorf("host: death watch: add %d: it is watched already", id)
		}
	}
	for _, s := range w.shards {
		if s.add(id, word) {
			return nil
		}
	}
	s := &deathShard{control: new(atomic.Uint32)}
	s.idle.L = &s.mu
	s.add(id, word)
	w.shards = append(w.shards, s)
	go s.run(w.onDeath)
	return nil
}

// Remove stops watching id, if it is watched. After Remove returns, the watch no longer accesses the word, but a callback for it may still
// be running.
func (w *DeathWatch) Remove(id uint64) {
	w.mu.Lock()
	shards := w.shards[:len(w.shards):len(w.shards)]
	w.mu.Unlock()
	for _, s := range shards {
		s.remove(id)
	}
}

// Close ends the watch. When it has returned, the watch touches no word and no
// callback starts; one may still be running.
func (w *DeathWatch) Close() {
	w.mu.Lock()
	w.closed = true
	shards := w.shards
	w.mu.Unlock()
	for _, s := range shards {
		s.close()
	}
}

func (s *deathShard) has(id uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.index(id) >= 0
}

func (s *deathShard) index(id uint64) int {
	for i, v := range s.ids {
		if v == id {
			return i
		}
	}
	return -1
}

func (s *deathShard) add(id uint64, word *atomic.Uint32) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.ids) == FutexWaitvMax-1 {
		return false
	}
	s.ids = append(s.ids, id)
	s.words = append(s.words, word)
	s.kick()
	return true
}

func (s *deathShard) remove(id uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := s.index(id); i >= 0 {
		s.drop(i)
	}
	// Settle even if the id was not found. Its death may have been reported a moment ago by the goroutine, which still waits on the other
	// words.
	s.settle()
}

func (s *deathShard) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	s.ids, s.words = nil, nil
	s.settle()
}

func (s *deathShard) drop(i int) {
	last := len(s.ids) - 1
	s.ids[i], s.words[i] = s.ids[last], s.words[last]
	s.words[last] = nil
	s.ids, s.words = s.ids[:last], s.words[:last]
}

// settle wakes the shard's goroutine, and returns once it no longer waits on an outdated set of words. The caller holds mu.
func (s *deathShard) settle() {
	s.kick()
	for r := s.rounds; s.waiting && s.rounds == r; {
		s.idle.Wait()
	}
}

func (s *deathShard) kick() {
	s.control.Add(1)
	_, _ = FutexWake(s.control, 1)
}

func (s *deathShard) run(onDeath func(uint64)) {
	defer bug.Caught()
	s.mu.Lock()
	defer s.mu.Unlock()
	for !s.closed {
		s.snap = append(s.snap[:0], s.control)
		s.vals = append(s.vals[:0], s.control.Load())
		s.dead = s.dead[:0]
		for i := 0; i < len(s.ids); {
			v := s.words[i].Load()
			if OwnerDied(v) {
				s.dead = append(s.dead, s.ids[i])
				s.drop(i)
				continue
			}
			s.snap = append(s.snap, s.words[i])
			s.vals = append(s.vals, v)
			i++
		}
		if len(s.dead) > 0 {
			for i := 0; i < len(s.dead) && !s.closed; i++ {
				s.mu.Unlock()
				onDeath(s.dead[i])
				s.mu.Lock()
			}
			continue
		}
		s.waiting = true
		s.mu.Unlock()
		// An error means that a word is not mapped, so the caller has broken the contract of Add. There is no way to return it, and the
		// next load of that word will crash.
		_, _ = FutexWaitv(s.snap, s.vals, -1)
		s.mu.Lock()
		s.waiting = false
		s.rounds++
		s.idle.Broadcast()
	}
}
