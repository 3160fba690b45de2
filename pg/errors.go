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
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// Errors to test for with errors.Is.
var (
	// ErrEvicted means that the other ranks have continued without this process. They may have repeated its last operations without it,
	// so their results must not be published.
	ErrEvicted = errors.New("serry: evicted")
	// ErrNoQuorum means that too few members were reachable, and they did not return within Config.QuorumTimeout, or
	// that fewer than Config.MinSize are left.
	ErrNoQuorum = errors.New("serry: no quorum")
	// ErrFailed means that the group has failed permanently, on all members. The error is a *GroupFailed, which has the reason.
	ErrFailed = errors.New("serry: group failed")
	// ErrAllGone means that no member is left to join, and Config.Rejoin forbids founding a world. Restart all ranks without Rejoin.
	ErrAllGone = errs.ErrAllGone
	// ErrClosed means that this process has closed, left or aborted the world or the group.
	ErrClosed = errors.New("serry: closed")
	// ErrMoved means that the group's epoch is no longer Exchange.Version.
	ErrMoved = errors.New("serry: the group has a new version")
	// ErrOutOfStep means that the call is not allowed in the group's current state, for example while a dispatch awaits its combine.
	ErrOutOfStep = errors.New("serry: out of step")
)

// RankLost is the error of the first operation after a cut in a Raise group. All survivors get the same one. The next call continues
// with the survivors.
//
// Each loss fails one operation. But when a rank joins the group, the losses that it has not reported yet merge into one, which has all of
// their ranks and the epoch of the last. Those ranks may have been replaced by then.
type RankLost struct {
	Lost  []int // the lost ranks, as group ranks
	Slots []int // the same ranks, as world ranks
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

// GroupFailed is the error of a group that has failed permanently, because of a mismatch between ranks, a deadlock or an Abort.
type GroupFailed struct {
	Group  uint64
	Epoch  uint64
	Reason string
}

func (e *GroupFailed) Error() string {
	return fmt.Sprintf("serry: group %x failed permanently in epoch %d: %s", e.Group, e.Epoch, e.Reason)
}

// Is matches ErrFailed, and also ErrMismatch or ErrDeadlock if that is the reason.
func (e *GroupFailed) Is(target error) bool {
	switch target {
	case ErrFailed:
		return true
	case ErrMismatch:
		return reasonOf.MatchString(e.Reason)
	case ErrDeadlock:
		return strings.HasPrefix(e.Reason, waitfor.DeadlockPrefix)
	}
	return false
}

// mismatchReason begins the reason of an abort for a mismatch. The protocol prefixes it with the rank that aborted.
const mismatchReason = "mismatch: "

var reasonOf = regexp.MustCompile(`^(aborted by rank \d+: )?` + mismatchReason)

// Kinds of GroupFailed, for errors.Is.
var (
	// ErrMismatch means that the ranks made different calls. The reason names the rank and the field.
	ErrMismatch = errs.ErrMismatch
	// ErrDeadlock means that ranks wait for each other in a cycle, which the reason names.
	ErrDeadlock = errors.New("serry: deadlock")
)

// JoinError says why Join failed, and what to do about it.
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

// tellLauncher reports that this rank is misconfigured, so that the launcher does not keep restarting it.
func tellLauncher(c *Config, why error) {
	if !errors.As(why, new(*bootstrap.Mismatch)) && !errors.As(why, new(*JoinError)) || c.Store == nil || c.Rank < 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = rendezvous.InVain(ctx, c.Store, c.Rank)
}
