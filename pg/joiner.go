package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
)

// joiner is a process's side of its admission to a running world. It asks the members until one sends a Welcome, connects to all
// members, and collects the description of each of its rank's groups. It belongs to the goroutine in Join.
type joiner struct {
	proc       *process
	me         fault.Member // how it introduces itself
	mayReplace bool         // it may take the rank of a live member (Config.Rejoin)
	answers    *answers
	delays     int           // how often a member has told it to wait
	limit      time.Duration // the shortest heartbeat limit that it knows of

	delayed, warnedOfLink bool // each of these warnings is logged once
}

// newJoiner starts collecting the members' messages. The caller sets me.
func newJoiner(proc *process, mayReplace bool) *joiner {
	j := &joiner{proc: proc, mayReplace: mayReplace, answers: &answers{}, limit: proc.cfg.HeartbeatLimit}
	proc.agent.Asking(func(from mesh.Nonce, m fault.Msg) { j.answers.put(answer{from, m}) })
	return j
}

// nextAnswer waits for the next answer. ok is false if ctx ends or the time until passes first.
func (j *joiner) nextAnswer(ctx context.Context, until time.Duration) (x answer, ok bool) {
	for {
		x, ok, wait := j.answers.take()
		left := until - j.proc.ground.Now()
		if ok || ctx.Err() != nil || left <= 0 {
			return x, ok
		}
		j.proc.ground.Await(ctx, left, wait)
	}
}

// askEvery is how soon a joiner repeats its request at first. A member drops it when the view changes, and forgets it
// after its heartbeat limit.
const askEvery = 50 * time.Millisecond

// pause returns how long to wait after so many requests without an answer. It grows only if the limits have been raised.
func (j *joiner) pause(unanswered int) time.Duration {
	return max(askEvery, min(askEvery<<min(2*unanswered, 20), (j.limit-time.Second)/5))
}

// learnLimits lowers j.limit to those of some members.
func (j *joiner) learnLimits(ms []fault.Member) {
	for _, m := range ms {
		if a, err := mesh.ParseAddr(m.Addr); err == nil {
			j.limit = min(j.limit, a.HeartbeatLimit)
		}
	}
}

type refused struct{ why string }

func (r *refused) Error() string { return "refused: " + r.why }

// requestAdmission asks one member until it admits or refuses this process, or stops responding. If the member answers with a newer
// view, the joiner first connects to that view's members. A member may admit it and die before it says so. The request therefore also
// goes to any member whose view is known to include this process.
func (j *joiner) requestAdmission(ctx context.Context, p Peer) (*fault.Welcome, error) {
	epoch := uint64(0)
	silent, waited, patience := 0, time.Duration(0), 10*max(time.Second, j.limit)
	for {
		j.proc.agent.SendTo(p.Nonce(), fault.Join{Member: j.me, Epoch: epoch})
		if n := j.answers.knownMember(); silent > 0 && n != (mesh.Nonce{}) && n != p.Nonce() {
			j.proc.agent.SendTo(n, fault.Join{Member: j.me, Epoch: epoch})
		}
		a, ok := j.nextAnswer(ctx, j.proc.ground.Now()+j.pause(silent))
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if !ok {
			silent, waited = silent+1, waited+j.pause(silent)
			if silent > 1 && (p.Dead() || p.Silent()) {
				return nil, fmt.Errorf("%s does not respond", p.Name())
			}
			if waited > patience {
				return nil, fmt.Errorf("%s has not admitted this process in %.0f s: do the members call Boundary?", p.Name(), patience.Seconds())
			}
			continue
		}
		switch m := a.msg.(type) {
		case fault.Welcome:
			return &m, nil
		case fault.Refused:
			switch {
			case strings.HasPrefix(m.Reason, refusalDelayed):
				j.waitOutDelay(ctx, m.Reason)
			case m.Reason != errs.ErrNotMember.Error():
				return nil, &refused{m.Reason}
			case a.from == p.Nonce():
				return nil, fmt.Errorf("%s: %w", p.Name(), errs.ErrNotMember)
			}
		case fault.Stale:
			j.learnLimits(m.View.Members)
			if err := j.proc.link(ctx, m.View.Members); err != nil {
				return nil, fmt.Errorf("connecting to the members of epoch %d: %w", m.View.Epoch, err)
			}
			if err := j.proveLinks(ctx, m.View.Members); err != nil {
				return nil, err
			}
			for i := range m.View.Members {
				// another process holds our rank, and it is alive, since the link to it succeeded
				if x := &m.View.Members[i]; !j.mayReplace && x.Slot == j.me.Slot {
					return nil, &refused{bootstrap.Taken(j.me.Slot, x.Addr).Error()}
				}
			}
			epoch = m.View.Epoch
		}
	}
}

// waitOutDelay pauses before the next request. The joiner stays with the member that has delayed it, because one that joined later does not
// know of the evictions.
func (j *joiner) waitOutDelay(ctx context.Context, why string) {
	if !j.delayed {
		j.delayed = true
		j.proc.log.Warn(why)
	}
	j.proc.ground.Await(ctx, j.pause(j.delays))
	j.delays++
}

// echoer is a Peer whose link can be tested with large frames.
type echoer interface{ Echo() <-chan struct{} }

var _ echoer = (*mesh.Peer)(nil)

// proveLinks exchanges a large frame with each member, before they stop for this process. A path that drops large packets lets the
// handshake and the requests through, and would then stall the members' first operation.
func (j *joiner) proveLinks(ctx context.Context, ms []fault.Member) error {
	echoes := make([]<-chan struct{}, len(ms))
	for i, m := range ms {
		if p, ok := j.proc.peerByNonce(m.Nonce).(echoer); ok {
			echoes[i] = p.Echo()
		}
	}
	most := max(bootstrap.LinkTime, j.limit)
	end := j.proc.ground.Now() + most
	for i, echo := range echoes {
		for echo != nil && !isClosed(echo) {
			p := j.proc.peerByNonce(ms[i].Nonce)
			if ctx.Err() != nil || p == nil || p.Dead() || p.Silent() {
				return cmp.Or(ctx.Err(), fmt.Errorf("rank %d does not respond", ms[i].Slot))
			}
			if j.proc.ground.Now() > end {
				j.warnOfLink(ms[i].Slot)
				return fmt.Errorf("rank %d has not answered a large frame in %v", ms[i].Slot, most)
			}
			j.proc.ground.Await(ctx, askEvery, echo)
		}
	}
	return nil
}

func (j *joiner) warnOfLink(rank int) {
	if !j.warnedOfLink {
		j.warnedOfLink = true
		j.proc.log.Warn("not asking to join until a large frame gets through; check this host's port, and that the MTU is the same along the path", "peer", rank)
	}
}

// connectMembers connects to the members that are not linked yet: those admitted together with this process, which it could not know of
// earlier. A member that refuses the connection has died. That is no error, because the other members will notice the death. If two live
// members cannot reach each other, the higher rank gives up first, and the lower one becomes a member.
func (j *joiner) connectMembers(ctx context.Context, ms []fault.Member) error {
	for begun := j.proc.ground.Now(); ctx.Err() == nil; {
		err := j.proc.link(ctx, ms)
		if err == nil {
			return nil
		}
		j.proc.log.Info("a member cannot be reached", "err", err)
		if !errors.Is(err, context.DeadlineExceeded) {
			return nil
		}
		for _, m := range ms {
			most := max(connectTimeout, j.limit)
			if m.Slot > j.proc.rank {
				most *= 2
			}
			if m.Slot != j.proc.rank && j.proc.peerByNonce(m.Nonce) == nil && j.proc.ground.Now()-begun >= most {
				return fmt.Errorf("%w: admitted as rank %d, but rank %d is unreachable from here: check that all hosts can reach each other, and restart this process (%s)",
					ErrEvicted, j.proc.rank, m.Slot, errs.Bare(err))
			}
		}
	}
	return nil // the next step reports the end of ctx
}

// connectTimeout is how long an admitted joiner tries to reach a lower rank, while the members wait for it.
// A longer heartbeat limit replaces it.
const connectTimeout = 10 * time.Second

// askOptions fetches the records of the groups that opts lacks. The member that sent the Welcome could describe only the groups that it is
// in, so the joiner asks the members of the others.
//
// If a group's members no longer know it, it has been closed. A silent member may still have the group, and continuing without it would
// deadlock. So the joiner waits for such a member, and fails if the silence lasts. A member that is about to be evicted is asked only once,
// because that view change is waiting for this process.
func (j *joiner) askOptions(ctx context.Context, m *fault.Welcome, opts map[uint64]groupRecord) error {
	answered := map[mesh.Nonce]bool{}
	for begun, n := j.proc.ground.Now(), 0; ; n++ {
		ask := map[mesh.Nonce]bool{}
		for _, g := range m.Groups {
			if _, ok := opts[g.ID]; ok || g.ID == worldID {
				continue
			}
			for _, x := range m.View.Members {
				if p := j.proc.peerByNonce(x.Nonce); !m.Gained.Has(x.Slot) && g.Slots.Has(x.Slot) && p != nil && !p.Dead() && !answered[mesh.Nonce(x.Nonce)] && (n == 0 || !j.answers.isSuspected(x.ID)) {
					if p.Silent() && j.proc.ground.Now()-begun > 2*j.proc.cfg.HeartbeatLimit {
						return fmt.Errorf("%w: admitted as rank %d, but rank %d, which holds the options of group %x, does not respond: restart this process",
							ErrEvicted, j.proc.rank, x.Slot, g.ID)
					}
					ask[mesh.Nonce(x.Nonce)] = true
				}
			}
		}
		if len(ask) == 0 {
			markUnknownGroups(m, opts, answered)
			return nil
		}
		for _, x := range m.View.Members {
			if ask[x.Nonce] {
				j.proc.agent.SendTo(x.Nonce, fault.Join{Member: j.me, Epoch: m.View.Epoch})
			}
		}
		for until := j.proc.ground.Now() + j.pause(n); len(ask) > 0; {
			a, ok := j.nextAnswer(ctx, until)
			if err := ctx.Err(); err != nil {
				return err
			}
			if !ok {
				break
			}
			told, err := mergeOptions(a.msg, opts)
			if err != nil {
				return err
			}
			if told {
				answered[a.from] = true
				delete(ask, a.from)
			}
		}
	}
}

// mergeOptions adds the groups in a member's message to opts, and reports whether the message was an answer to askOptions. A refusal means
// that this process has been evicted since its admission.
func mergeOptions(m fault.Msg, opts map[uint64]groupRecord) (told bool, err error) {
	if r, ok := m.(fault.Refused); ok && (r.Reason == errs.ErrNotMember.Error() || strings.HasPrefix(r.Reason, refusalDelayed)) {
		return false, nil // it answers a request from before the admission
	}
	switch m := m.(type) {
	case fault.Refused:
		return false, fmt.Errorf("%w: admitted, but evicted before it could start: %s", ErrEvicted, m.Reason)
	case fault.Welcome:
		more, _, err := decodeAttach(m.Attach)
		if err != nil {
			return false, err
		}
		maps.Copy(opts, more)
		return true, nil
	}
	return false, nil
}

// markUnknownGroups marks the groups that no member has described or reported as closed, because all that knew them have died. Such a
// group must be failed: another joiner may have been told of it, and would wait there for this process.
func markUnknownGroups(m *fault.Welcome, opts map[uint64]groupRecord, answered map[mesh.Nonce]bool) {
	for _, g := range m.Groups {
		if _, ok := opts[g.ID]; !ok && g.ID != worldID && !slices.ContainsFunc(m.View.Members, func(x fault.Member) bool {
			return g.Slots.Has(x.Slot) && answered[x.Nonce]
		}) {
			opts[g.ID] = groupRecord{unknown: true}
		}
	}
}

// link calls Ground.Link with a timeout.
func (p *process) link(ctx context.Context, ms []fault.Member) error {
	ctx, cancel := context.WithTimeout(ctx, bootstrap.LinkTime)
	defer cancel()
	return p.ground.Link(ctx, ms)
}
