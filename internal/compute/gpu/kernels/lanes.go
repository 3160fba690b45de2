package kernels

import (
	_ "embed"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// The lanes are a module of their own, so that a program without them does not compile them.
//
//go:embed lanes.ptx
var lanesPTX string

// The limits of a lane. They and the types in this file mirror lane_memory.cuh.
const (
	LaneRanks      = 8
	LaneExperts    = 4096
	LaneChoices    = 16384 // tokens times choices
	LaneTopK       = 32
	LaneHidden     = 1 << 16
	LaneTags       = 1 << 23
	LaneSeals      = 256     // in an outbox
	LaneTableBytes = 1 << 20 // the start of an outbox, before its tokens and results
)

// Page is the pinned memory that a GPU and its host share, for one lane in one session. Sets of ranks are bits.
// A GPU touches it when it enters or leaves the session, and when it or a peer has waited for a millisecond.
type Page struct {
	// The GPU writes these.
	Arrived   atomic.Uint64 // an operation that the lane has sealed: the last, if a peer has waited for it
	Waiting   atomic.Uint64 // the present long wait: its operation<<LaneRanks, and the ranks that it awaits
	WaitLimit atomic.Int64  // the timeout of that wait
	Set       atomic.Uint64 // the contributors of the last operation
	_         [12]uint64

	// The host writes these.
	Lost    atomic.Uint64 // the ranks whose seals the lane may close; if this rank is one, it goes out instead
	Watched atomic.Uint64 // if it is not 0, the lane keeps Arrived up to date
	Timeout atomic.Int64
	Tag     uint64 // names the session in seals and flags
	Members uint64 // the ranks of the group, including lost ones
	Outbox  [LaneRanks]uint64
	Seal    [LaneRanks]uint64 // which of its outbox's seals each rank has for this session
	_       [11]uint64
}

// Mailbox is the pinned memory through which a lane asks its host for a session.
type Mailbox struct {
	// The GPU writes these.
	Request atomic.Uint64 // the number of requests<<LaneRanks, and the caller's active ranks
	Problem atomic.Uint64 // why the lane is out
	Answer  atomic.Uint64 // to a Command
	Vain    atomic.Uint64 // counts the dispatches on the lane while it is out
	_       [12]uint64

	// The host writes these.
	Granted atomic.Uint64 // the number of the request that Page answers
	Page    atomic.Uint64 // the address of a Page, or 0 for a refusal
	Timeout atomic.Int64  // for an answer
	Masked  atomic.Uint64 // the ranks that Lanes.Mask always reports
	Trap    atomic.Uint64 // if it is not 0, the next of the dispatches that Vain counts traps
	_       [11]uint64
}

// Problem says why a lane has gone out.
type Problem uint64

// The problems. Those from BadID on are mistakes of the program.
const (
	Fine Problem = iota
	Told         // by its host
	Dropped
	Deadline
	BadID
	OtherID
	Overflow
	Shapes
	FewExperts
	Order
)

// Phase is the part of a step that one launch runs.
type Phase uint32

// A step is WholeDispatch and WholeCombine. With a receive hook, two phases take the place of each.
const (
	Dispatch Phase = iota // stage and seal
	Receive               // gate and gather
	Combine               // pack and seal
	Sum                   // gate and sum

	WholeDispatch // Dispatch and Receive
	WholeCombine  // Combine and Sum
)

// Dispatches reports whether the phase belongs to the first half of a step.
func (p Phase) Dispatches() bool { return p == Dispatch || p == Receive || p == WholeDispatch }

// Command changes a lane while its GPU is idle.
type Command uint32

// The commands.
const (
	Skip     Command = iota // send nothing to some ranks
	Pause                   // ask for a session in the next dispatch; the answer is 0 between steps
	Renew                   // the same, and forget the missing ranks; between steps, leave the session at once
	forget                  // see Lanes.Forget
	Withdraw                // go out, and close the seals of some ranks; the answer is Readers
	Restart                 // after Withdraw, once there are no readers
)

// Readers are the ranks that still need the tokens of a lane that is out.
type Readers uint64

// Gathering returns the ranks that have sealed the lane's last dispatch, and not its combine.
func (r Readers) Gathering() uint8 { return uint8(r) }

// Late returns the ranks that have not come to that dispatch.
func (r Readers) Late() uint8 { return uint8(r >> LaneRanks) }

// InSession reports whether the lane has gone out within its session, where its seal is then closed for good.
func (r Readers) InSession() bool { return r != 0 }

// The values of Step.FP8.
const (
	NoFP8 = iota
	AnyScales
	RoundScales
	Exponents // round scales, as four exponents in a word
)

// Step has the arguments of a phase. Its addresses are of GPU memory, and those of rows, apart from the sums, are aligned to 16 bytes.
type Step struct {
	X       uint64 // bf16: the tokens, or the experts' results
	IDs     uint64 // int64 [Tokens][IDColumns]
	Weights uint64 // float32, like IDs
	Out     uint64 // the received rows, [LocalExperts][Ranks*MaxTokens][Hidden], or the sums
	Scales  uint64 // of the received rows
	Counts  uint64 // int32 [LocalExperts]
	Stats   uint64 // integers of StatsSize bytes, to which Counts are added
	Sources uint64 // int32: the token of each received row
	Ranges  uint64 // int64 [LocalExperts][Ranks]: first row<<32 | rows
	Outcome uint64 // 32-bit words: the contributors, each token's lost weight, and each choice's missing expert
	Active  uint64 // int32 [Ranks], or 0: the caller's mask, in which gates clear the lost ranks

	Timeout time.Duration // 0 is Page.Timeout
	Layer   uint64        // one more than the layer number; 0: none

	Ranks, Tokens, MaxTokens, TopK, IDColumns, LocalExperts, Hidden, FP8, ColumnMajor, StatsSize uint32
}

// Lane has the addresses of a lane's memory.
type Lane struct {
	Outbox, Sibling, Mailbox uint64
	PartBytes                uint64 // the room for the tokens, and for the results of each source
	Rank                     uint32
	command                  Command
}

type laneParams struct {
	Lane
	senders, receivers uint32 // the numbers of blocks before and after the leader
	inPlace, _         uint32 // a combine reads its own results from X
	Step
}

// Lanes adds the kernels of lanes to a batch. It is for one goroutine at a time, and allocates nothing.
type Lanes struct {
	batch      *gpu.Batch
	processors uint32
	params     laneParams

	dispatch, combine, mask, command gpu.Function
}

// NewLanes loads the kernels, which waits for all work on the GPU. sharers is the number of ranks on this GPU.
func NewLanes(batch *gpu.Batch, sharers int) (_ *Lanes, err error) {
	d := batch.Stream().Device()
	l := &Lanes{batch: batch, processors: uint32(max(d.Processors/sharers, 4))}
	for name, f := range map[string]*gpu.Function{"dispatch": &l.dispatch, "combine": &l.combine, "mask": &l.mask, "command": &l.command} {
		if *f, err = d.Function(&lanesPTX, "serry_lane_"+name); err != nil {
			return nil, err
		}
	}
	return l, nil
}

// Run adds the launch of a phase.
func (l *Lanes) Run(lane Lane, phase Phase, s *Step) {
	l.params = laneParams{Lane: lane, Step: *s}
	l.params.layOut(phase, l.processors)
	f := l.combine
	if phase.Dispatches() {
		f = l.dispatch
	}
	l.launch(f, l.params.senders+1+l.params.receivers, laneThreads)
}

// Mask adds a kernel that writes 1 into int32 [ranks] for each rank that is masked, or that a lane has lacked.
func (l *Lanes) Mask(lane Lane, out uint64, ranks int) {
	l.params = laneParams{Lane: lane, Step: Step{Out: out, Ranks: uint32(ranks)}}
	l.launch(l.mask, 1, 1)
}

// Command adds a kernel that carries out a command. Only Skip and Withdraw take ranks.
func (l *Lanes) Command(lane Lane, c Command, ranks uint8) {
	lane.command = c
	l.params = laneParams{Lane: lane, Step: Step{Ranks: uint32(ranks)}}
	l.launch(l.command, 1, 1)
}

// Forget adds a kernel that drops lost ranks from the page of a session that the lane is not in. It keeps those that
// have sealed the lane's next operation there.
func (l *Lanes) Forget(lane Lane, page uint64, lost uint8) {
	lane.command = forget
	l.params = laneParams{Lane: lane, Step: Step{X: page, Ranks: uint32(lost)}}
	l.launch(l.command, 1, 1)
}

// Launch refuses only grids and parameters that are far larger than these.
func (l *Lanes) launch(f gpu.Function, blocks uint32, threads int) {
	_ = l.batch.Launch(f, int(blocks), 1, threads, bytesOf(&l.params))
}
