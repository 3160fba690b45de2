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

// LinkTime is how long a newcomer tries to link to others before it looks whether they are still those that it wants.
const LinkTime = 2 * time.Second

// Seeker finds the living members of a running world.
type Seeker struct {
	Target *Target
	Links  Links
}

// Seek calls ask with one member after another, until that is done, and returns its error. The error wraps pg.ErrAllGone if all
// known members have exited.
func (s *Seeker) Seek(ctx context.Context, ask func(*mesh.Peer) (done bool, err error)) error {
	var last error
	var since time.Time // everybody that we know of is gone
	stored := make([][]byte, s.Target.Capacity)
	for n := 0; ; n++ {
		addrs, here := s.known(ctx, stored), 0 // here: may live
		for d := range s.dialAll(ctx, addrs) {
			if d.err != nil {
				if last = d.err; !isGone(d.err) {
					here++
				}
				continue
			}
			here++
			done, err := ask(d.peer)
			if done {
				return err
			}
			last = err
		}
		switch {
		case here > 0 || len(addrs) == 0:
			since = time.Time{}
		case since.IsZero():
			since = time.Now()
		case time.Since(since) > goneFor:
			return fmt.Errorf("%w: none of the %d known members has been reachable for %v: start all ranks again, without SERRY_REJOIN (last: %w)",
				errs.ErrAllGone, len(addrs), goneFor, last)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("no member has admitted this process (tried %d addresses): %w", len(addrs), withLast(last, ctx.Err()))
		case <-time.After(min(time.Duration(n+1)*5*time.Millisecond, 100*time.Millisecond)):
		}
	}
}

// known brings the stored addresses up to date, and returns them after those of the invitations.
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

// dialled is what came of one address.
type dialled struct {
	peer *mesh.Peer
	err  error
}

// dialAll links to the processes with these addresses, to all at once, and gives each as soon as something has come of it: one
// whose host is dead takes all the time that it may.
func (s *Seeker) dialAll(ctx context.Context, addrs [][]byte) <-chan dialled {
	out := make(chan dialled, len(addrs)) // who has found a member looks at no more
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
			out <- dialled{p, err}
		})
	}
	go func() {
		defer bug.Caught()
		wg.Wait()
		close(out)
	}()
	return out
}

// goneFor is how long nobody may be there: one who has just entered has not told the rendezvous yet.
const goneFor = 3 * time.Second

// notListening says that nobody listens at the address of a process, or another process does.
func notListening(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, peernet.ErrAbsent)
}

// isGone says that a process has ended.
func isGone(err error) bool {
	return notListening(err) || errors.Is(err, mesh.ErrDead) || errors.Is(err, device.ErrLost)
}

// withLast adds the last failure, if any, to the error that ended the attempts.
func withLast(last, end error) error {
	if last == nil {
		return end
	}
	return fmt.Errorf("%w; last: %w", end, last)
}

// lookUp brings the addresses of the ranks up to date. Those that the store does not tell any more stay: it may have ended, or
// have been started again, which this handle does not survive.
func lookUp(ctx context.Context, st rendezvous.Store, addrs [][]byte) {
	for r := range addrs {
		cctx, cancel := context.WithTimeout(ctx, time.Second)
		b, err := peek(cctx, st, rankKey(r))
		silent := cctx.Err() != nil
		cancel()
		if silent {
			return
		}
		if err == nil && b != nil {
			addrs[r] = b
		}
	}
}
