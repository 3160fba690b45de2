package p2p

import (
	"context"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Config connects a Mailbox to its group and its process.
type Config struct {
	ID      uint64 // the group's ID
	Rank    int
	Slots   []int // the world rank of each group rank
	Timeout time.Duration
	// Raise and KeepMessages are the group's mode and option of those names.
	Raise, KeepMessages bool

	Group    Group
	Process  Process
	Observer Observer
	Links    Links  // nil: callers never drive the links themselves
	Guard    func() // every goroutine that the mailbox starts defers this, to handle a panic
	// Congested asks for Mailbox.Retry soon, because a link had no room. It must not block.
	Congested func()

	Regions device.Registry // nil: GPU memory is refused
	Pools   *executor.Pools
	// GPUFailed takes the process out of the world, and returns the error for the caller.
	GPUFailed func(error) error

	// OnProbation reports whether this process is a joiner on probation. If it is nil, there is no probation.
	OnProbation func() bool
	// Rejected asks for the eviction of such a joiner, whose message does not fit its receive. It must not block.
	Rejected func(rank int, inc uint32, why string)
}

// Group gives a Mailbox access to the membership of its group.
type Group interface {
	Size() int
	// Version and Member describe the latest version.
	Version() *collectives.Version
	Member(rank int) (collectives.Member, bool)
	// Epoch follows the group's versions as far as messages may, and returns the epoch that they are in. It returns an error if the group
	// has failed, or if a loss stops all messages until the program resumes.
	Epoch() (uint64, error)
	// Losses returns the losses that the program has not resumed from, but that do not stop messages because KeepMessages is set.
	Losses() []Loss
	// Closed returns the reason why the group or the world has ended, and Aborted the reason why this rank has aborted the group.
	Closed() error
	Aborted() error
	// LossError makes the error that reports lost ranks. LossEpoch returns the epoch of such an error, or 0 for any other.
	LossError(ranks []int, epoch uint64, why string) error
	LossEpoch(error) uint64
}

// Loss describes a version of the group in which ranks were lost.
type Loss struct {
	Epoch uint64
	Ranks []int
	Err   error // the error that reports the loss
}

// Process is the clock of a process and its means of waiting, which may be simulated.
type Process interface {
	Now() time.Duration
	Yield()
	// Await returns when one of the channels is ready, ctx is over, or d has passed (0: never).
	Await(ctx context.Context, d time.Duration, chs ...<-chan struct{})
}

// Links lets a caller read and write the links in place of the event loop, as *mesh.Mesh does.
type Links interface {
	Attend(on bool)
	Poll() bool
}

// Observer is told of calls and waits, for telemetry and the wait-for graph. No method may block.
type Observer interface {
	Began(c flight.Call, now time.Duration) telemetry.Local
	Ended(l telemetry.Local, err error)
	// WaitBegan returns the number of a new wait.
	WaitBegan() uint64
	WaitEnded(took time.Duration)
	// ShowWait publishes the oldest wait, or the zero Wait if there is none.
	ShowWait(Wait)
}

// Owner is told of the end of a call that was started for it. Finish runs under the mailbox's lock.
type Owner interface{ Finish(from int, err error) }
