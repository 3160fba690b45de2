package proxy

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/recovery"
)

const (
	controlInterval = 200 * time.Millisecond // the time between two polls of a paused group
	controlTimeout  = time.Second            // a rank that does not answer within this time counts as silent
)

// groupKey is equal for the ranks of one vLLM group. vLLM does not say to which group a rank belongs.
type groupKey struct {
	name, model string
	role        policy.Role
}

// joinGroup gives an engine the liveness.Group of those with which it may fail. The caller holds the lock.
func (f *fleet) joinGroup(e *engine) {
	key := groupKey{e.Group, e.offer.Model(), e.role}
	if e.Group == "" && !e.faultTolerant || e.group == key {
		return
	}
	e.live.Group = &liveness.Group{Shared: true}
	if i := slices.IndexFunc(f.engines, func(other *engine) bool { return other.group == key }); i >= 0 {
		e.live.Group = f.engines[i].live.Group
	}
	e.group = key
}

// groups are the vLLM groups that the proxy recovers. The fleet's lock guards them.
type groups map[groupKey]*group

// group is the ranks of one vLLM group. It remembers ranks that their source no longer lists, because sources often drop a dead or paused
// rank.
type group struct {
	key        groupKey
	members    map[int]*member
	controller recovery.Controller
	controlled bool      // a goroutine runs fleet.control for its current pause
	ambiguous  time.Time // when two instances last had the same rank
}

// member is the engine that was last seen with one rank of a group.
type member struct {
	discover.Target
	engine *engine
	died   bool // it has refused a connection since it last answered
}

// observe records the rank of an engine that has passed a health check, and starts the recovery of its group if that is paused. It
// reports whether the group has removed the rank.
func (all groups) observe(f *fleet, e *engine, s *survey) (removed bool) {
	if !f.cfg.Recover {
		return false
	}
	if s.faultPath != recovery.StatusPath {
		f.warnOnce(e, "--recover-vllm does not apply to an instance, because its vLLM is too old; requests wait while it is paused")
		return false
	}
	key, number := groupKey{e.Group, e.offer.Model(), e.role}, s.fault.Rank
	g := all[key]
	if g == nil {
		all.forgetUnlisted()
		g = &group{key: key, members: map[int]*member{}}
		g.controller = recovery.Controller{Timeout: f.cfg.RecoveryTimeout, Random: rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64()))}
		all[key] = g
	}
	switch old := g.members[number]; {
	case old != nil && old.URL != e.URL && old.engine.listed > 0 && old.engine.identity != nil:
		g.ambiguous = time.Now()
		f.warnOnce(e, "--recover-vllm does not apply to a group, because two instances have the same rank; add ?group=NAME to their URLs", "other", old.URL)
		return false
	case old != nil && (old.URL != e.URL || old.died) && s.fault.State == recovery.Healthy:
		g.controller.Restarted(number)
	}
	g.members[number] = &member{Target: e.Target, engine: e}
	removed = g.controller.Removed(number)
	if s.fault.State.Paused() && !removed && !g.controlled {
		g.controlled = true
		f.tasks.Go(func() { f.control(f.life, g) })
	}
	return removed
}

// refused records that nothing listens at an engine's address.
func (all groups) refused(e *engine) {
	for _, g := range all {
		for _, m := range g.members {
			m.died = m.died || m.engine == e
		}
	}
}

func (all groups) forgetUnlisted() {
	maps.DeleteFunc(all, func(_ groupKey, g *group) bool {
		return !g.controlled && !slices.ContainsFunc(slices.Collect(maps.Values(g.members)), func(m *member) bool { return m.engine.listed > 0 })
	})
}

// warnOnce logs a warning about an engine's recovery. The caller holds the lock.
func (f *fleet) warnOnce(e *engine, message string, more ...any) {
	if e.warning != message {
		e.warning = message
		f.cfg.Log.Warn(message, append([]any{"url", e.URL}, more...)...)
	}
}

// control sends recovery instructions to a group until none of its ranks is paused. It needs no timeout, because paused ranks give up after
// their own.
func (f *fleet) control(ctx context.Context, g *group) {
	log, logged := f.cfg.Log.With("group", g.key.name, "model", g.key.model, "role", g.key.role), map[rankError]bool{}
	for active := true; active && ctx.Err() == nil; sleep(ctx, controlInterval) {
		f.mu.Lock()
		members := maps.Clone(g.members)
		f.mu.Unlock()
		ranks := f.askRanks(ctx, members)

		f.mu.Lock()
		step := g.controller.Next(time.Now(), ranks)
		if time.Since(g.ambiguous) < 2*(f.cfg.ProbeInterval+f.cfg.ProbeTimeout) {
			step = nil
		}
		active = g.controller.Active()
		g.controlled = active
		for _, r := range ranks {
			if e := members[r.Rank].engine; !active || r.State.Paused() != e.live.Faulted() && r.State >= recovery.Healthy {
				e.checkSoon()
			}
		}
		f.mu.Unlock()

		for _, r := range ranks {
			logErrors(log, r.Status, logged)
		}
		if step == nil {
			continue
		}
		if !step.IsQuestion() {
			log.Info("instructing vLLM", "instruction", step.Kind, "ranks", step.To, "removed", step.Removed, "id", step.ID())
		}
		var sending sync.WaitGroup
		for _, rank := range step.To {
			sending.Go(func() {
				if err := f.instruct(ctx, members[rank].engine, step.Body()); err != nil {
					log.Warn("cannot instruct vLLM", "rank", rank, "instruction", step.Kind, "error", err)
				}
			})
		}
		sending.Wait()
	}
}

// rankError identifies an error of a rank: its fault, or its failure in a round.
type rankError struct {
	rank         int
	fault, round string
}

// logErrors logs those of a rank's errors that are not in logged, and adds them to it.
func logErrors(log *slog.Logger, s recovery.Status, logged map[rankError]bool) {
	if key := (rankError{rank: s.Rank, fault: s.Fault}); s.Fault != "" && !logged[key] {
		logged[key] = true
		log.Warn("vLLM has paused a rank", "rank", s.Rank, "error", s.Fault, "has_mask", s.Mask > 0, "masked", s.Masked)
	}
	// An error is harmless if it answers an instruction that arrived after the pause, or a question (see Instruction.IsQuestion).
	harmless := s.State == recovery.Healthy || strings.Contains(s.Error, "removed_dp_ranks []")
	if key := (rankError{rank: s.Rank, round: s.Round}); s.Error != "" && !harmless && !logged[key] {
		logged[key] = true
		log.Warn("vLLM has failed an instruction", "rank", s.Rank, "instruction", s.Round, "error", s.Error)
	}
}

// askRanks returns the state of each member, in the order of their ranks.
func (f *fleet) askRanks(ctx context.Context, members map[int]*member) []recovery.Rank {
	ctx, cancel := context.WithTimeout(ctx, controlTimeout)
	defer cancel()
	ranks := make([]recovery.Rank, len(members))
	var asking sync.WaitGroup
	for i, number := range slices.Sorted(maps.Keys(members)) {
		m := members[number]
		ranks[i] = recovery.Rank{Status: recovery.Status{Rank: number}, Host: m.Host}
		asking.Go(func() {
			// Check /health first, because a server keeps reporting the last status of an engine that has died.
			_, err := f.get(ctx, m.engine, "/health")
			if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, errUnavailable) {
				ranks[i].State = recovery.Dead
				return
			}
			body, _ := f.get(ctx, m.engine, recovery.StatusPath)
			if status, ok := recovery.ParseStatus(body); ok && status.Rank == number {
				ranks[i].Status = status
			}
		})
	}
	asking.Wait()
	return ranks
}

func (f *fleet) instruct(ctx context.Context, e *engine, body []byte) error {
	ctx, cancel := context.WithTimeout(ctx, controlTimeout)
	defer cancel()
	response, err := f.post(ctx, e, recovery.ApplyPath, body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusAccepted {
		return errors.New(response.Status)
	}
	return nil
}
