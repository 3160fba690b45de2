package ep

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/route"
)

// Group is the part of a process group that a Buffer needs. [FromGroup] adapts a *pg.Group to it.
//
// Ranks are positions in the group, from 0 to Size()-1, and are not renumbered when a process dies. Every blocking method returns when
// its context ends. The implementation decides whether the call may then be repeated, or the group has failed. With pg, an ended
// context aborts the group.
type Group interface {
	// Rank is this process's rank.
	Rank() int
	// Size is the number of ranks, active or not. It may grow between two operations.
	Size() int
	// Depth is the number of pairs that may be in flight at a time.
	Depth() int
	// SlotBytes is the size of the staging buffer, which limits the sum of Exchange.Sizes. It is the same on all ranks.
	SlotBytes() int
	// Active returns the active ranks and the version in which the next pair will run, unless that pair fails with *RankLost. After a
	// *RankLost, it returns the survivors and their version.
	Active() (active route.Ranks, version uint64)
	// StartPair publishes the dispatch half of the next operation. It waits for peers only until a staging buffer is free. If the
	// group's version is not x.Version, it sends nothing and returns ErrMoved. x must not change until Dispatched has succeeded, or
	// the pair has ended.
	StartPair(ctx context.Context, x *Exchange) (Pair, error)
}

// Pair is a dispatch and its combine, which have one outcome. Either Combined succeeds on all survivors, or all of them get *RankLost
// for the pair, from their current call or their next one.
type Pair interface {
	// Dispatched waits until all active members have published their dispatch half, and then calls Take. The data is provisional until
	// Combined returns.
	Dispatched(ctx context.Context) error
	// StartCombine publishes the combine half. It must be called after Dispatched.
	StartCombine(ctx context.Context, x *Exchange) error
	// Combined waits until all active members have published their combine half, calls Take, and returns the outcome. Pairs
	// are combined in the order in which they were started.
	Combined(ctx context.Context) (Result, error)
	// Abandon drops the pair without telling the other ranks. It may be called only after *RankLost, or when the group has ended.
	Abandon()
}

// Exchange describes one half of a pair on one rank: the part that it sends to each active rank, and how it reads theirs. Every active
// rank takes part, even if it has nothing to send.
type Exchange struct {
	Version uint64 // the group's version for which Sizes were computed; StartCombine ignores it
	Sizes   []int  // the bytes for each rank, in multiples of 16; the entry of an inactive rank is ignored
	// Fill writes the part for rank r: dst has Sizes[r] bytes and is shared memory or the frame to send. It is called
	// once for each active rank, this one too, before StartPair or StartCombine returns.
	Fill func(r int, dst []byte)
	// Take is called when all parts have arrived. parts has at least Size elements, and parts[r] is the part from rank r, or nil if r
	// is not active. The parts may be shared memory: they are read-only, and valid only during the call. If they change while Take
	// reads them, it may be called again, and the last call counts.
	Take func(parts [][]byte)
	// Digest must be equal on all ranks. If it differs, the group fails permanently on all ranks.
	Digest uint64
}

// Result is the outcome of a pair, the same on all ranks.
type Result struct {
	Seq    uint64      // number of the operation in its group
	Epoch  uint64      // version of the group in which it ran
	Active route.Ranks // the ranks that took part
}

// ErrMoved is returned by Group.StartPair and by the methods of Pair if the group has moved to a newer version.
var ErrMoved = errors.New("ep: the group has a new version")

// RankLost reports that ranks were lost. All survivors get the same error, for the first operation after the loss.
type RankLost struct {
	Lost  []int  // the ranks that are gone
	Epoch uint64 // the version of the group without them
	Err   error  // the group's own error, if it has one; errors.As finds the *pg.RankLost through it
}

func (e *RankLost) Error() string {
	if e.Err != nil {
		return e.Err.Error()
	}
	return fmt.Sprintf("ep: group ranks %v lost, epoch %d continues without them", e.Lost, e.Epoch)
}

func (e *RankLost) Unwrap() error { return e.Err }
