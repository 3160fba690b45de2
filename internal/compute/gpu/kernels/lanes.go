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

// The limits of a lane. They and the types in this file mirror lanes.cu.
const (
	LaneRanks      = 8
	LaneExperts    = 4096
	LaneChoices    = 16384 // tokens times choices
	LaneTopK       = 32
	LaneHidden     = 1 << 16
	LaneTags       = 1 << 23
	LaneTableBytes = 3 << 19 // the start of an outbox, before its tokens and results
)

// The values of Page.Control.
const (
	Closed    = iota // a view change is under way
	Ended            // a rank has joined, so the lane needs a new session
	Over             // this rank takes no further part
	FirstView        // this and the higher values number the contents of Page.Last
)

// Forever is the value of Page.Last for a rank that is not lost.
const Forever = ^uint64(0)

// Page is the pinned memory that a GPU and its host share, for one lane in one session. Sets of ranks are bits.
type Page struct {
	// The GPU writes these.
	Completing atomic.Uint64 // the last operation for which the gate has seen all seals
	Arrived    atomic.Uint64 // the last operation that the lane has sealed
	Waiting    atomic.Uint64 // the last long wait: its operation<<LaneRanks, and the ranks that it awaits
	WaitLimit  atomic.Int64  // the timeout of that wait
	Set        atomic.Uint64 // the contributors of the last operation
	_          [11]uint64

	// The host writes these.
	Control atomic.Uint64
	Last    [LaneRanks]atomic.Uint64 // the last operation that includes each rank
	Timeout atomic.Int64
	Tag     uint64 // names the session in seals
	Members uint64 // the ranks of the group, including lost ones
	Outbox  [LaneRanks]uint64
	_       [12]uint64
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

// Phase is a quarter of a step. Each takes two kernels, and the last three.
type Phase uint32

// The phases, in their order.
const (
	Dispatch Phase = iota // stage and seal
	Receive               // gate and gather
	Combine               // pack and seal
	Sum                   // gate, sum and check

	WholeDispatch // Dispatch and Receive
	WholeCombine  // Combine and Sum
)

// Command changes a lane while its GPU is idle.
type Command uint32

// The commands.
const (
	Skip     Command = iota // send nothing to some ranks
	Renew                   // ask for a session in the next dispatch; the answer is 0 between steps
	Withdraw                // go out; the answer has the ranks that may still read the tokens
	Restart                 // after Withdraw, once there are no readers
)

// The values of Step.FP8.
const (
	NoFP8 = iota
	AnyScales
	RoundScales
	Exponents // round scales, as four exponents in a word
)

// Step has the arguments of a phase. Its addresses are of GPU memory, and those of rows are aligned to 16 bytes.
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
	phase                    uint32
}

type laneParams struct {
	Lane
	Step
}

// Lanes adds the kernels of lanes to a batch. It is for one goroutine at a time, and allocates nothing.
type Lanes struct {
	batch  *gpu.Batch
	blocks int
	params laneParams

	stage, seal, gate, gather, pack, sum, check, mask, command gpu.Function
}

// NewLanes loads the kernels, which waits for all work on the GPU.
func NewLanes(batch *gpu.Batch) (_ *Lanes, err error) {
	d := batch.Stream().Device()
	l := &Lanes{batch: batch, blocks: blocksPerProcessor * max(d.Processors, 1)}
	for name, f := range map[string]*gpu.Function{
		"stage": &l.stage, "seal": &l.seal, "gate": &l.gate, "gather": &l.gather, "pack": &l.pack, "sum": &l.sum,
		"check": &l.check, "mask": &l.mask, "command": &l.command,
	} {
		if *f, err = d.Function(&lanesPTX, "serry_lane_"+name); err != nil {
			return nil, err
		}
	}
	return l, nil
}

// Run adds the kernels of a phase.
func (l *Lanes) Run(lane Lane, phase Phase, s *Step) {
	const warpBytes, pieceBytes = 512, 2048
	lane.phase = uint32(phase)
	l.params = laneParams{lane, *s}
	ownPieces := s.Tokens * ((2*s.Hidden + warpBytes - 1) / warpBytes)
	allPieces := s.Ranks * s.MaxTokens * ((2*s.Hidden + pieceBytes - 1) / pieceBytes)
	switch phase {
	case WholeDispatch:
		l.Run(lane, Dispatch, s)
		l.Run(lane, Receive, s)
	case WholeCombine:
		l.Run(lane, Combine, s)
		l.Run(lane, Sum, s)
	case Dispatch:
		l.warps(l.stage, s.Ranks*s.LocalExperts+s.Tokens*s.TopK+ownPieces)
		l.thread(l.seal)
	case Receive:
		l.thread(l.gate)
		l.warps(l.gather, allPieces)
	case Combine:
		l.warps(l.pack, allPieces)
		l.thread(l.seal)
	case Sum:
		l.thread(l.gate)
		l.warps(l.sum, ownPieces)
		l.thread(l.check)
	}
}

// Mask adds a kernel that writes 1 into int32 [ranks] for each rank that is masked, or that a lane has lacked.
func (l *Lanes) Mask(lane Lane, out uint64, ranks int) {
	l.params = laneParams{lane, Step{Out: out, Ranks: uint32(ranks)}}
	l.thread(l.mask)
}

// Command adds a kernel that carries out a command. Only Skip takes ranks.
func (l *Lanes) Command(lane Lane, c Command, ranks uint8) {
	lane.phase = uint32(c)
	l.params = laneParams{lane, Step{Ranks: uint32(ranks)}}
	l.thread(l.command)
}

// Launch refuses only grids and parameters that are far larger than these.
func (l *Lanes) thread(f gpu.Function) { _ = l.batch.Launch(f, 1, 1, 1, bytesOf(&l.params)) }

func (l *Lanes) warps(f gpu.Function, n uint32) {
	blocks := (32*int(max(n, 1)) + blockThreads - 1) / blockThreads
	_ = l.batch.Launch(f, min(blocks, l.blocks), 1, blockThreads, bytesOf(&l.params))
}
