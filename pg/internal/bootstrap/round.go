package bootstrap

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/rendezvous"
)

// torchrun restarts all workers together and keeps its store, and its agents share no round number. A worker can still tell the
// rounds apart: a world needs every rank to start, so one that has started without this process belongs to an earlier round. The
// worker replaces it in the store without waiting long for its members, which may be on a host that no longer answers. If one
// does answer, the round has not ended, and a supervisor inside the worker has restarted this process alone.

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
func fromEarlierRound(ctx context.Context, st rendezvous.Store, c *Config, id *Identity, state []byte) bool {
	restarts, is := underTorchrun()
	key := roundKey{c.Name, c.Rank}
	seen, _ := rounds.Load(key)
	switch {
	case !is || c.Rejoin || seen == roundEntered:
		return false
	case state != nil && closedError(state) == nil:
		return !anyMemberAnswers(ctx, st, id)
	case seen == nil && (id.Size != c.Size || state != nil && restarts > 0):
		// The earlier round had other hosts, or failed to start. Ranks of this round that disagree look the same, so each
		// process replaces such a world only once and then reports the error.
		rounds.Store(key, roundReplaced)
		return true
	}
	return false
}

// memberAnswersIn is how long a new round waits for members on a host that is lost.
const memberAnswersIn = 2 * time.Second

// anyMemberAnswers reports whether a process that is registered in the world id answers a status request.
func anyMemberAnswers(ctx context.Context, st rendezvous.Store, id *Identity) bool {
	known := make([][]byte, min(id.Capacity, fault.MaxSlots))
	lookUp(ctx, id.in(st), known)
	ctx, cancel := context.WithTimeout(ctx, memberAnswersIn)
	defer cancel()
	var answered atomic.Bool
	var asking sync.WaitGroup
	for _, b := range known {
		if b == nil {
			continue
		}
		asking.Go(func() {
			defer bug.Caught()
			if id.ping(ctx, b) == nil {
				answered.Store(true)
				cancel()
			}
		})
	}
	asking.Wait()
	return answered.Load()
}

// ping sends a status request to the process at addr over a new connection, and returns nil if it answers.
func (id *Identity) ping(ctx context.Context, addr []byte) error {
	a, err := mesh.ParseAddr(addr)
	if err != nil {
		return err
	}
	if len(a.TCP) == 0 {
		return fmt.Errorf("%s has no TCP address", a.Name)
	}
	if _, err := mesh.Ask(ctx, mesh.Question{World: id.World, Key: id.Key[:], Nonce: a.Nonce, TCP: a.TCP[0]}); err != nil {
		return fmt.Errorf("connect to %s at %s: %w", a.Name, a.TCP[0], err)
	}
	return nil
}

// Joined records that this process has joined the world of the current round.
func (f *Finder) Joined() {
	if _, is := underTorchrun(); is {
		rounds.Store(roundKey{f.cfg.Name, f.cfg.Rank}, roundEntered)
	}
}
