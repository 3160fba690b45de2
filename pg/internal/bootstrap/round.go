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
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// torchrun restarts all workers together, which begins a new round. It keeps its store, and its agents share no round number. A worker can
// still tell the rounds apart. A world needs every rank to start, so a world that has started without this process belongs to an earlier
// round. The worker replaces that world in the store without waiting long for its members, which may be on a host that no longer answers.
// If a member does answer, the round has not ended, and a supervisor inside the worker has restarted this process alone.

// rounds holds the roundState of each roundKey that this process has used under torchrun.
var rounds sync.Map

type roundKey struct {
	name string
	rank int
}

type roundState int

const (
	roundReplaced roundState = iota + 1 // this process has replaced a world that never started
	roundEntered                        // this process has joined, so from now on the store's contents belong to the current round
)

// underTorchrun reports whether torchrun started this process, and how often its agent has restarted the workers.
func underTorchrun() (restarts int, is bool) {
	restarts, set, _ := knob.ElasticRestartCount.Lookup()
	launched, _ := knob.Launched.Get()
	return restarts, set && !launched
}

// fromEarlierRound reports whether the world id is left over from an earlier round of torchrun. state is the value of its foundedKey.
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
		// The earlier round had other hosts, or failed to start. But misconfigured ranks of the current round look the same, so each
		// process replaces such a world only once, and reports the error the next time.
		rounds.Store(key, roundReplaced)
		return true
	}
	return false
}

// memberAnswersIn is how long a new round waits for an answer from the earlier round's members, whose host may be lost.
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

// ping sends a status request to the process at addr over a new connection, and returns nil if it answers, unless its
// membership has ended.
func (id *Identity) ping(ctx context.Context, addr []byte) error {
	a, err := mesh.ParseAddr(addr)
	if err != nil {
		return err
	}
	if len(a.TCP) == 0 {
		return fmt.Errorf("%s has no TCP address", a.Name)
	}
	answer, err := mesh.Ask(ctx, mesh.Question{World: id.World, Key: id.Keys()[0], Nonce: a.Nonce, TCP: a.TCP[0]})
	if err == nil && probe.HasEnded(answer, a.Nonce) {
		err = errs.ErrNotMember
	}
	if err != nil {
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
