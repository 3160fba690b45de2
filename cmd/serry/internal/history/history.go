// Package history records what each process of a world has seen of its operations and views, and checks those histories against the
// promises P1 to P14. It shares no code with the protocol, so that a mistake there cannot hide in the checker too.
//
// A history is a list of [Event]s: the join, each view, each group that the process was made a member of, and the call (Issue) and the end
// (Return) of each operation. The checker gets the histories of all processes, including killed ones, the injected faults ([Fault]), and a
// function that computes the expected results.
//
// The histories need not be equal. A process that was killed or evicted may have returned from operations that the others then repeated
// without it. Its results in one epoch of a group must therefore match the others' only if it is still a member after the group's next
// change or, without such a change, if it is alive at the end. Two promises hold for every process: a result has exactly the contributions
// that it reports (P2), and all processes see the same views (P3).
package history

import (
	"github.com/serry-project/serry/internal/base/slots"
)

// Set is a set of slots of the world.
type Set = slots.Set

// Kind is the type of an Event.
type Kind uint8

// The kinds, with the fields of Event that they use beside Time.
const (
	Joined Kind = iota + 1 // the process became a member: Epoch (of its first view), N (the Boundary), Inc
	View                   // a view was installed: Epoch, Set (its members), Size
	Lost                   // members of the previous view were lost: Epoch, Set (their slots), Why
	Made                   // a group was created: Group, Set (its slots, also vacant ones)
	Issue                  // an operation was called: Group, Op, Call, Peer
	Return                 // it ended: the fields of Issue, Outcome, and depending on that Seq, Epoch, Set, Sum, N, Why
	Ended                  // the process ends by itself: Outcome, Why
)

// Op is an operation.
type Op uint8

// The operations.
const (
	Barrier Op = iota + 1
	AllReduce
	AllGather
	Broadcast
	AllToAll
	ReduceScatter
	Reduce
	Gather
	Scatter
	Pair // dispatch and combine
	Step // a step of package ep, which repeats the pair until it succeeds
	Send
	Recv
	Sub
	Close
	Boundary
	Resume // acknowledges a RankLost of the group: Epoch and Set are those with which the group continues
)

// SameBits reports whether the operation gives all members the same bits.
func (o Op) SameBits() bool {
	return o == Barrier || o == AllReduce || o == AllGather || o == Broadcast
}

// Local reports whether the operation is outside its group's order, so that members need not agree on its outcome.
func (o Op) Local() bool { return o == Send || o == Recv }

// ordered reports whether the operation's result has a sequence number, an epoch and a set of members.
func (o Op) ordered() bool { return o != 0 && o < Send }

// Outcome is how an operation, or a process, ended.
type Outcome uint8

// The outcomes.
const (
	OK         Outcome = iota + 1
	RankLost           // Epoch, Set (the slots that were lost)
	SourceLost         // the only source of the data was lost: Epoch
	Failed             // the group has failed permanently
	Late               // a Send or Recv missed its deadline
	Evicted            // the others have gone on without this process
	NoQuorum           // too few members can be reached
	AllGone            // no member is left that could admit the process
	ClosedHere         // the process closed the group itself
	Left               // the process left the world cleanly
	OutOfStep          // a step has failed on all ranks, because they were in different layers
	Other              // anything else: always a violation
)

// removed reports whether the outcome means that the process is no longer in the group or the world.
func (o Outcome) removed() bool { return o >= Evicted && o <= ClosedHere }

// Event is one entry of a process's history. It holds no pointer to memory that changes, so it may be copied.
type Event struct {
	Time    int64 // nanoseconds on a clock that all processes of the history share
	Kind    Kind
	Op      Op
	Outcome Outcome
	Peer    int16  // for Send and Recv, the other rank's slot
	Inc     uint32 // for Joined, the incarnation
	N       uint32 // for Send and Recv, the count of messages so far; for Joined and Boundary, the Boundary's number; for Step, the layer
	Size    uint32 // for View, the world's size, or 0 if it is unknown
	Group   uint64
	Call    uint64 // the operation's position in the program; it rises, and is the same on all members
	Seq     uint64
	Epoch   uint64
	Sum     uint64 // a checksum of the output
	Set     Set
	Why     string // the reason for a failure
}

// Process is one process and its history, in the order in which it was seen.
type Process struct {
	Slot   int
	Inc    uint32 // 0 if the process never joined, or died before it recorded that
	Host   int    // processes of one host see each other's deaths
	Events []Event
	Killed int64 // when it was killed, or 0
	// Abandoned is set for a process that was neither killed nor running at the end, for example one that was left stopped. Its history may
	// end anywhere.
	Abandoned bool
}

// FaultKind is what a Fault did to a process.
type FaultKind uint8

// The kinds of faults. Minority and Alone are consequences of faults of other processes.
const (
	Kill     FaultKind = iota + 1
	Stop               // the process was suspended from Time to Until
	Cut                // it was cut off from the network from Time to Until
	Slow               // its messages or its work were delayed
	Leave              // it was asked to leave
	Minority           // it cannot reach so many others that it may end with NoQuorum
	Alone              // it cannot reach a quorum from Time to Until, so it must end within the promised time
	Mistake            // it has just joined, and made a call that matches none of the others'; they lost it at Until
	Slip               // it is established, and went out of step, was cancelled or panicked; it ends afterwards
	Clash              // it is established, and makes another call than the others, for the last Barrier of the run
)

// Fault is one injected fault, as it affects one process.
type Fault struct {
	Time, Until int64 // Until is 0 if the fault lasts to the end
	What        FaultKind
	Proc        int  // index in Run.Procs
	MayEvict    bool `json:"Fair"` // the fault justifies an eviction of the process
}

// Run is the checker's input: all histories of one world, its faults, and the limits that were promised.
type Run struct {
	Procs  []Process
	Faults []Fault
	World  uint64 // the group of all ranks
	End    int64  // when the histories end

	// Want returns the checksum that a successful operation must have given the process in a slot. It computes that from the members that
	// the event reports, or for a Recv from N. ok is false if the result is unknown. With a nil Want, no result is checked.
	Want func(slot int, e *Event) (sum uint64, ok bool)

	// Detect is the longest time to detect a loss and agree on it, and Deadline is the longest timeout of an operation. A call may take
	// (f+1) x Detect + Deadline, where f is the number of faults during it, and one more Deadline for each stop. If Detect is 0, only calls
	// that never return are reported.
	Detect, Deadline int64
	// Probation is the longest time to find a Mistake, whatever Deadline is. If it is 0, that is not checked.
	Probation int64

	// Frames is set if data may travel in network frames. Frames that were on their way to a process when it was evicted may still complete
	// its operation.
	Frames bool
	// Witness is set if a witness breaks ties, so that the half without the lowest slot may win.
	Witness bool
	// Live is set if the run continued after the last fault until it was told to end. Every survivor must then have called and completed an
	// operation of the world after that fault, the first one within 2 x Detect + Deadline.
	Live bool
	// Continue reports whether a group repeats interrupted operations. Such a group may lose no message between live ranks.
	Continue func(group uint64) bool
}

// Ref names an event: Run.Procs[Proc].Events[Index].
type Ref struct{ Proc, Index int }

// Violation is a promise that was not kept.
type Violation struct {
	Property string // P1 to P15
	Text     string
	Events   []Ref
}

func (v Violation) String() string { return v.Property + ": " + v.Text }
