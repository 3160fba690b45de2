package bootstrap

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// LinkTime is how long a joiner tries to connect to members before it checks whether their addresses are still current.
const LinkTime = 2 * time.Second

// Seeker finds the living members of a running world.
type Seeker struct {
	Target *Target
	Links  Links
	Rank   int
}

// Seek calls ask with one member after another, until ask reports that it is done, and returns ask's error. While no member can be reached,
// Seek also watches the rendezvous. It returns a *Restart if the rendezvous has another world, and an error if the rendezvous has failed.
// Its error wraps pg.ErrAllGone if all known members have exited, or if the job is stateless and all of its ranks are waiting like this
// one.
func (s *Seeker) Seek(ctx context.Context, ask func(*mesh.Peer) (done bool, err error)) error {
	var allGone, storeFailed streak
	stored := make([][]byte, s.Target.Capacity)
	waiting := newWaiters(ctx, s.Target, s.Rank)
	for n := 0; ; n++ {
		addrs := s.known(ctx, stored)
		var askErr error
		var dialErrs []error
		for d := range s.dialAll(ctx, addrs) {
			if d.err != nil {
				dialErrs = append(dialErrs, d.err)
				continue
			}
			done, err := ask(d.peer)
			if done {
				return err
			}
			if errors.Is(err, errs.ErrNotMember) {
				dialErrs = append(dialErrs, err)
				continue
			}
			askErr = err
			s.Target.obstacles.note(ctx, anyMember, err)
		}
		var storeErr error
		if askErr == nil { // no member was reached
			s.Target.obstacles.note(ctx, anyMember, summarize(dialErrs))
			storeErr = s.checkWorld(ctx)
			if errors.As(storeErr, new(*Restart)) {
				return storeErr
			}
			if waiting.all(ctx) {
				return fmt.Errorf("%w: all %d ranks are waiting to be admitted, and the job is stateless", errs.ErrAllGone, s.Target.Size)
			}
		}
		mayLive := askErr != nil || len(addrs) == 0 || slices.ContainsFunc(dialErrs, func(err error) bool { return !isGone(err) })
		last, now := s.Target.obstacles.summary(), time.Now()
		allGone.observe(!mayLive, now)
		storeFailed.observe(storeErr != nil, now)
		switch {
		case allGone.length > goneFor:
			return fmt.Errorf("%w: none of the %d known members has been reachable for %v: %s (last: %w)",
				errs.ErrAllGone, len(addrs), goneFor, startAgain, last)
		case storeFailed.length > goneFor && mayLive:
			return fmt.Errorf("no member can be reached, and the rendezvous store has failed: restart this process: %w", withLast(last, storeErr))
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("no member has admitted this process (tried %d addresses): %w", len(addrs), withLast(last, ctx.Err()))
		case <-time.After(min(time.Duration(n+1)*5*time.Millisecond, 100*time.Millisecond)):
		}
	}
}

// streak measures how long a condition has held without interruption.
type streak struct {
	since  time.Time
	length time.Duration
}

func (s *streak) observe(holds bool, now time.Time) {
	switch {
	case !holds:
		*s = streak{}
	case s.since.IsZero():
		s.since = now
	default:
		s.length = now.Sub(s.since)
	}
}

// checkWorld returns a *Restart if the rendezvous has another world than the target, and the store's error if it has failed.
// A store that is only slow or unreachable has not failed.
func (s *Seeker) checkWorld(ctx context.Context) error {
	if s.Target.all == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	b, err := peek(ctx, s.Target.all, worldKey)
	switch {
	case ctx.Err() != nil:
		return nil
	case b != nil && !bytes.Equal(b, s.Target.encode()):
		return &Restart{Why: "another world was begun"}
	case err == nil && b == nil && len(s.Target.invited) == 0:
		return &Restart{Why: "the rendezvous store no longer has this world"}
	}
	return err
}

// Addresses returns the addresses at which members may be found.
func (s *Seeker) Addresses(ctx context.Context) [][]byte {
	return s.known(ctx, make([][]byte, s.Target.Capacity))
}

// known reads the members' addresses from the store again. It returns the addresses from the invitations, followed by those.
func (s *Seeker) known(ctx context.Context, stored [][]byte) [][]byte {
	addrs := slices.Clone(s.Target.invited)
	if s.Target.own != nil {
		lookUp(ctx, s.Target.own, stored)
	}
	for _, a := range stored {
		if a != nil && !slices.ContainsFunc(addrs, func(b []byte) bool { return bytes.Equal(a, b) }) {
			addrs = append(addrs, a)
		}
	}
	return addrs
}

// dialResult is the result of dialling one address.
type dialResult struct {
	peer *mesh.Peer
	err  error
}

// dialAll dials all addresses at once, and delivers each result as soon as it is known, because dialling a dead host takes the full LinkTime.
func (s *Seeker) dialAll(ctx context.Context, addrs [][]byte) <-chan dialResult {
	out := make(chan dialResult, len(addrs)) // buffered, because the reader stops at the first member that serves it
	var wg sync.WaitGroup
	for _, a := range addrs {
		if bytes.Equal(a, s.Links.Addr()) {
			continue
		}
		wg.Go(func() {
			defer bug.Caught()
			ctx, cancel := context.WithTimeout(ctx, LinkTime)
			defer cancel()
			p, err := s.Links.Connect(ctx, a)
			if err == nil && !p.SameHost() && p.Status().State != "up" {
				// The link exists, but its connection is down. That does not show whether the process has exited, so ping it.
				err = s.Target.ping(ctx, a)
			}
			out <- dialResult{p, err}
		})
	}
	go func() {
		defer bug.Caught()
		wg.Wait()
		close(out)
	}()
	return out
}

// goneFor is how long all members must be unreachable before they count as gone. A member that has just joined may not have registered yet.
const goneFor = 3 * time.Second

// notListening reports whether a dial found no listener at the address, or a different process.
func notListening(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, peernet.ErrAbsent)
}

// isGone reports whether a dial error proves that the process has exited, or has left the world for good.
func isGone(err error) bool {
	return notListening(err) || errors.Is(err, errs.ErrNotMember) || errors.Is(err, mesh.ErrDead) || errors.Is(err, device.ErrLost)
}

// withLast adds the last failure, if any, to the error that ended the attempts.
func withLast(last, end error) error {
	if last == nil {
		return end
	}
	return fmt.Errorf("%w; last: %w", end, last)
}

// lookUp updates addrs from the store. It keeps the addresses that the store no longer returns, because the store may have stopped or
// restarted, and this client does not survive a restart.
func lookUp(ctx context.Context, st rendezvous.Store, addrs [][]byte) {
	for r := range addrs {
		cctx, cancel := context.WithTimeout(ctx, time.Second)
		b, err := peek(cctx, st, rankKey(r))
		cancel()
		if err != nil {
			return
		}
		if b != nil {
			addrs[r] = b
		}
	}
}
