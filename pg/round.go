package pg

import (
	"sync"

	"github.com/serry-project/serry/internal/knob"
)

// torchrun restarts all workers together and keeps its store, and its agents share no round number. A worker can still tell the
// rounds apart: a world needs every rank to start, so one that has started without this process belongs to an earlier round. The
// worker replaces it in the store without waiting for its members, which may be on a host that no longer answers.

// rounds holds the roundState of each roundKey that this process has used under torchrun.
var rounds sync.Map

type roundKey struct {
	name string
	rank int
}

type roundState int

const (
	roundReplaced roundState = iota + 1 // has replaced a world that never started
	roundEntered                        // has joined, so what the store holds from now on is of this round
)

// underTorchrun reports whether torchrun started this process, and how often its agent has restarted the workers.
func underTorchrun() (restarts int, is bool) {
	restarts, set, _ := knob.ElasticRestartCount.Lookup()
	launched, _ := knob.Launched.Get()
	return restarts, set && !launched
}

// fromEarlierRound reports whether the world id, whose foundedKey holds state, is left over from an earlier round of torchrun.
func fromEarlierRound(c *Config, id *identity, state []byte) bool {
	restarts, is := underTorchrun()
	key := roundKey{c.Name, c.Rank}
	seen, _ := rounds.Load(key)
	switch {
	case !is || c.Rejoin || seen == roundEntered:
		return false
	case state != nil && closed(state) == nil:
		return true
	case seen == nil && (id.size != c.Size || state != nil && restarts > 0):
		// The earlier round had other hosts, or failed to start. Ranks of this round that disagree look the same, so each
		// process replaces such a world only once and then reports the error.
		rounds.Store(key, roundReplaced)
		return true
	}
	return false
}

// enterRound records that this process has joined the world of the current round.
func enterRound(c *Config) {
	if _, is := underTorchrun(); is {
		rounds.Store(roundKey{c.Name, c.Rank}, roundEntered)
	}
}
