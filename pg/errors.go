package pg

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// Errors that can be asked for with errors.Is.
var (
	// ErrEvicted: the others have gone on without this process. Its last results may have been redone without it and
	// must not be published.
	ErrEvicted = errors.New("serry: evicted")
	// ErrNoQuorum: too few of the members can be reached to go on, and they did not return in time (Config.QuorumTimeout).
	ErrNoQuorum = errors.New("serry: no quorum")
	// ErrFailed: the group is failed for good, alike on all its members. errors.As a *GroupFailed for the reason.
	ErrFailed = errors.New("serry: group failed")
	// ErrAllGone: no member lives any more whom this process could join, and it may not begin a world (Config.Rejoin): all
	// ranks have to be started without that.
	ErrAllGone = errs.ErrAllGone
	// ErrClosed: the world or group was closed, left or aborted here.
	ErrClosed = errors.New("serry: closed")
	// ErrMoved: the group has another version than the caller has computed for.
	ErrMoved = errors.New("serry: the group has a new version")
	// ErrOutOfStep: the call does not fit what is open in the group (a pair that is not combined yet).
	ErrOutOfStep = errors.New("serry: out of step")
)

// RankLost is what all survivors get alike for the first operation after a cut of a Raise group. The call after the one
// that returned it goes on over the survivors.
type RankLost struct {
	Lost  []int // ranks of the group
	Slots []int // slots of the world
	Epoch uint64
	Why   string
}

func (e *RankLost) Error() string {
	switch {
	case len(e.Lost) == 0:
		return fmt.Sprintf("serry: %s in epoch %d", e.Why, e.Epoch)
	case len(e.Slots) == 0 || slices.Equal(e.Lost, e.Slots):
		return fmt.Sprintf("serry: lost %s in epoch %d: %s", slots.Ranks(e.Lost), e.Epoch, e.Why)
	}
	return fmt.Sprintf("serry: lost %s (group %s) in epoch %d: %s", slots.Ranks(e.Slots), slots.Ranks(e.Lost), e.Epoch, e.Why)
}

// GroupFailed says why a group is failed for good: a mismatch between ranks, a deadlock, an Abort.
type GroupFailed struct {
	Group  uint64
	Epoch  uint64
	Reason string
}

func (e *GroupFailed) Error() string {
	return fmt.Sprintf("serry: group %x failed permanently in epoch %d: %s", e.Group, e.Epoch, e.Reason)
}

// Is makes errors.Is(err, ErrFailed) true, and ErrMismatch or ErrDeadlock by the kind of reason.
func (e *GroupFailed) Is(target error) bool {
	switch target {
	case ErrFailed:
		return true
	case ErrMismatch:
		return reasonOf.MatchString(e.Reason)
	case ErrDeadlock:
		return strings.HasPrefix(e.Reason, "deadlock: ")
	}
	return false
}

// mismatchReason is what an Abort for a mismatch begins with; the machine puts in front who aborted.
const mismatchReason = "mismatch: "

var reasonOf = regexp.MustCompile(`^(aborted by rank \d+: )?` + mismatchReason)

// Kinds of GroupFailed, for errors.Is.
var (
	// ErrMismatch: the ranks do not run the same program; the reason names rank and field.
	ErrMismatch = errs.ErrMismatch
	// ErrDeadlock: ranks wait for each other in a cycle, which the reason names.
	ErrDeadlock = errors.New("serry: deadlock")
)

// JoinError says what stopped a Join, and what to do.
type JoinError struct {
	Rank int
	What string
	Err  error
}

func (e *JoinError) Error() string {
	s := fmt.Sprintf("serry: rank %d cannot join", e.Rank)
	if e.What != "" {
		s += ": " + e.What
	}
	if e.Err != nil {
		s += ": " + errs.Bare(e.Err)
	}
	return s
}

func (e *JoinError) Unwrap() error { return e.Err }

// tellLauncher says that this rank cannot join because it was started wrongly, so that it is not started again and again.
func tellLauncher(c *Config, why error) {
	if !errors.As(why, new(*bootstrap.Mismatch)) && !errors.As(why, new(*JoinError)) || c.Store == nil || c.Rank < 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = rendezvous.InVain(ctx, c.Store, c.Rank)
}
