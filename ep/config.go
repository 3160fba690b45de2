package ep

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/dtype"
)

// DType is the type of a row's elements: F32, BF16 or F16. Sums are made in f32 for all.
type DType = dtype.DType

// These are the element types.
const (
	F32  = dtype.F32
	BF16 = dtype.BF16
	F16  = dtype.F16

	F8E4M3 = dtype.F8E4M3 // the type of dispatched rows with Config.FP8; not valid as Config.DType
)

func isRowType(dt DType) bool { return dt == F32 || dt == BF16 || dt == F16 }

// Policy says what a step does when ranks die in it.
type Policy uint8

// The policies. Under all of them, Config.Uncovered decides what happens to experts without a live replica.
const (
	Fail  Policy = iota // the step returns the group's *RankLost, and does not write its Output
	Rerun               // the step returns *ErrRerun, and the caller or Step repeats it on the survivors
	// Continue finishes the step without the experts of ranks that are lost after dispatch. Output says which experts each
	// token misses. It is for callers that cannot run their experts again, and needs a Buffer from New.
	Continue
)

// Uncovered selects what happens when a token chooses an expert that no active rank holds.
type Uncovered uint8

// These are the values of Uncovered.
const (
	Drop  Uncovered = iota // the choice contributes nothing, and is counted in Output.Missing and LostMass
	Error                  // the step fails on all ranks with *ErrPoisoned, which wraps *ErrUncovered on the token's rank
)

// Layout is the form of the received rows. All but PerRank have one row for each token and expert, in the order (expert,
// source rank, token, k).
type Layout uint8

// These are the layouts.
const (
	Flat        Layout = iota // the rows follow each other without padding
	ExpertMajor               // each local expert's block starts, and ends, at a multiple of Config.Align rows
	// Padded is [local experts, ranks * MaxTokens, Hidden], as in DeepEP's low-latency mode. Each expert's rows are at the
	// start of its block. Padding takes no memory unless it is touched.
	Padded
	// PerRank has one row for each token with any expert on this rank, in the order (source rank, token), as in DeepEP's
	// normal mode. The caller gives back the weighted sum over its experts (Handle.TopKExperts, TopKWeights), and combine
	// adds these partial sums in rank order. The bits of the output therefore depend on the placement.
	PerRank
)

// MaxExtra is the maximum number of extra tensors that can be dispatched with a token.
const MaxExtra = 8

// Config describes a layer. It must be equal on all ranks, except for Joining, BlockRows and Device. New and Open check that.
type Config struct {
	Experts   int              // E, the number of logical experts
	TopK      int              // K, choices per token
	Hidden    int              // H, elements of a row
	DType     DType            // the element type of the rows; 0 selects F32
	MaxTokens int              // the most tokens in a batch; required for Padded. 0 means no limit, or with Open, as many as fit in the staging buffer
	Placement *route.Placement // covers all ranks of the group; must not be modified afterwards
	// Replicas, if Placement is nil, selects the default placement with this many replicas of each expert, on different hosts if there
	// are several (route.AcrossHosts). With New, tokens then prefer a replica on their own host, unless that would unbalance the ranks,
	// the layout is PerRank, or MaxRows is set. A replacement that calls New then adopts the current placement of the other ranks.
	Replicas int

	Policy      Policy
	Uncovered   Uncovered
	Renormalise bool // if a token loses experts, scale each remaining weight w to w * sum(all weights) / sum(remaining weights)
	Layout      Layout
	Align       int // for ExpertMajor, the alignment of each expert's block, in rows; 0 means 1

	// Quiet leaves experts without a live replica out of the log and the metrics, for a program that routes around them and reports
	// them itself. It may differ between ranks.
	Quiet bool

	// MaxRows limits the rows that a rank receives in a step, not counting padding. A step with more fails with *ErrOverflow. 0 means no
	// limit, or with Open, as many rows as the staging buffer can hold in the combine.
	MaxRows int
	// Handles is the number of steps that may be started and not yet released. Its default and maximum is the group's depth.
	Handles int
	// Joining must be set by a process that joins a running group, because the members do not call Open again. Its configuration is
	// then checked in its first step. New ignores it.
	Joining bool

	// FP8 dispatches rows as e4m3 with one f32 scale for every 128 channels (see CastFP8). Combine stays in DType.
	FP8 bool
	// RoundScales rounds those scales up to powers of two.
	RoundScales bool
	// Encoding, if not 0, makes dispatch treat the rows as opaque bytes, one for each channel. The value is the caller's own number for its
	// format, so that a step fails if ranks use different formats. Any scales can travel in Extra. Combine stays in DType.
	Encoding uint32
	// Extra lists further tensors that are dispatched with the rows (Batch.Extra, Handle.Extra). Each entry is one tensor's size in bytes
	// per token.
	Extra [MaxExtra]int

	// BlockRows is the size of each expert's block in the layout Padded; 0 is ranks * MaxTokens. It may differ between ranks.
	BlockRows int
	// CombineOnly dispatches the routing without the rows: Batch.X is empty, and so are the received rows. With Batch.Routing
	// it repeats the combine of an earlier step, as a backward pass may need.
	CombineOnly bool

	// GPU means that the rows are in the memory of a CUDA device. Device is its ordinal, and may differ between ranks. It needs a Buffer
	// from New, and has not run on a real GPU (docs/reference/gpu.md).
	//
	// This applies to Batch.X, Scales and Extra, to their received counterparts in a Handle, to the experts' results, and to the sums.
	// Expert ids and weights may be in either memory. Everything that describes the rows is host memory: Blocks, Counts, RowSource and the
	// similar methods, TopKExperts, TopKWeights, and the other fields of Output. A call waits for the stream that cuda.WithStream has named
	// last in the step, or else the legacy default stream, and its output is complete when it returns. Released memory is used again once
	// that stream has finished with it.
	GPU    bool
	Device int
}

const (
	maxHidden  = 1 << 24
	maxTopK    = 1<<16 - 1
	maxEntries = 1<<31 - 1 // the limit on a batch's tokens times TopK, and on the rows that a rank receives
)

func (c *Config) align() int {
	if c.Layout == ExpertMajor && c.Align > 1 {
		return c.Align
	}
	return 1
}

func (c *Config) dtype() DType { return cmp.Or(c.DType, F32) }

// tokenType returns the element type in which a caller passes its tokens, unless it has cast them to FP8 itself.
func (c *Config) tokenType() DType {
	if c.Encoding != 0 {
		return dtype.U8
	}
	return c.DType
}

// dispatches reports whether tokens of this type can be dispatched.
func (c *Config) dispatches(dt DType) bool { return dt == c.tokenType() || c.FP8 && dt == F8E4M3 }

// blockRows is the size of an expert's block in the layout Padded.
func (c *Config) blockRows(ranks int) int { return cmp.Or(c.BlockRows, ranks*c.MaxTokens) }

// rowBytes is the size of a row in combine.
func (c *Config) rowBytes() int { return c.Hidden * c.dtype().Size() }

// Validate checks c for a group of the given size. It returns all problems as one joined error, or nil.
func (c *Config) Validate(ranks int) error {
	var errs []error
	in := func(name string, v, lo, hi int) {
		if v < lo || v > hi {
			errs = append(errs, fmt.Errorf("ep: %s is %d, want %d to %d", name, v, lo, hi))
		}
	}
	in("Experts", c.Experts, 1, route.MaxExperts)
	in("TopK", c.TopK, 1, maxTopK)
	in("Hidden", c.Hidden, 1, maxHidden)
	if !isRowType(c.dtype()) {
		errs = append(errs, fmt.Errorf("ep: DType is %v, want f32, bf16 or f16 (for FP8 set Config.FP8)", c.DType))
	}
	in("MaxTokens", c.MaxTokens, 0, maxEntries/max(c.TopK, 1))
	in("Policy", int(c.Policy), int(Fail), int(Continue))
	in("Uncovered", int(c.Uncovered), int(Drop), int(Error))
	in("Layout", int(c.Layout), int(Flat), int(PerRank))
	in("Align", c.Align, 0, 1<<20)
	in("MaxRows", c.MaxRows, 0, 1<<31-1)
	in("BlockRows", c.BlockRows, 0, maxEntries)
	in("Handles", c.Handles, 0, 1<<10)
	for i, n := range c.Extra {
		in(fmt.Sprintf("Extra[%d]", i), n, 0, maxHidden)
	}
	if c.Layout == Padded {
		in("MaxTokens, which sizes the layout Padded,", c.MaxTokens, 1, maxEntries/max(ranks, 1))
	}
	if c.RoundScales && !c.FP8 {
		errs = append(errs, errors.New("ep: RoundScales is set, but FP8 is not"))
	}
	if c.CombineOnly && c.FP8 {
		errs = append(errs, errors.New("ep: CombineOnly dispatches no rows, so FP8 must not be set"))
	}
	if c.Encoding != 0 && (c.FP8 || c.CombineOnly) {
		errs = append(errs, errors.New("ep: Encoding is set, so FP8 and CombineOnly must not be"))
	}
	if c.Policy == Continue && c.Uncovered == Error {
		errs = append(errs, errors.New("ep: the policy Continue drops lost experts, so Uncovered must be Drop"))
	}
	if c.Placement == nil && c.Replicas != 0 {
		in("Replicas", c.Replicas, 1, ranks)
		return errors.Join(errs...)
	}
	return errors.Join(append(errs, c.checkPlacement(c.Placement, ranks))...)
}

func (c *Config) checkPlacement(p *route.Placement, ranks int) error {
	if err := p.Validate(); err != nil {
		return err
	}
	if p.Experts != c.Experts || p.Ranks != ranks {
		return fmt.Errorf("ep: the placement is of %d experts on %d ranks, want %d on %d", p.Experts, p.Ranks, c.Experts, ranks)
	}
	return nil
}

// DispatchBytes returns the most staging buffer space that the dispatch of MaxTokens tokens can need.
//
// Deprecated: Only [Open] needs sizes. Use [New].
func (c *Config) DispatchBytes(ranks int) int {
	// In the worst case, every token goes to as many ranks as possible, and every part is rounded up.
	f := c.format()
	return ranks*(headerBytes+partAlign) + c.MaxTokens*(c.TopK*entryBytes+min(c.TopK, ranks)*f.rowBytes())
}

// SlotBytes returns the staging buffer size with which no step can overflow, even if all entries of all ranks go to one rank. It grows
// with the number of ranks. A smaller size, of at least DispatchBytes, limits how unbalanced a step can be.
//
// Deprecated: Only [Open] needs sizes. Use [New].
func (c *Config) SlotBytes(ranks int) int {
	rows := ranks * c.MaxTokens * c.TopK
	if c.MaxRows > 0 {
		rows = min(rows, c.MaxRows)
	}
	return max(c.DispatchBytes(ranks), ranks*(headerBytes+partAlign)+rows*c.rowBytes(), openBytes(ranks))
}

// maxRows returns how many result rows a rank can send through a staging buffer of the given size.
func (c *Config) maxRows(ranks, stagingBytes int) int {
	n := max(0, stagingBytes-ranks*(headerBytes+partAlign)) / c.rowBytes()
	if c.MaxRows > 0 {
		n = min(n, c.MaxRows)
	}
	return min(n, maxEntries)
}

// field is a setting that must be equal on all ranks.
type field struct {
	name  string
	value uint64
}

const nFields = 16

func (c *Config) fields() [nFields]field {
	number := map[bool]uint64{true: 1}
	var extra, placement uint64
	extra = uint64(c.Encoding)
	for _, n := range slices.Backward(c.Extra[:]) { // fold the sizes into one number, which is the size itself if there is only one tensor
		extra = extra*1099511628211 + uint64(n)
	}
	if c.Placement != nil {
		placement = c.Placement.Digest()
	}
	return [nFields]field{
		{"Experts", uint64(c.Experts)},
		{"TopK", uint64(c.TopK)},
		{"Hidden", uint64(c.Hidden)},
		{"DType", uint64(c.dtype())},
		{"MaxTokens", uint64(c.MaxTokens)},
		{"Policy", uint64(c.Policy)},
		{"Uncovered", uint64(c.Uncovered)},
		{"Renormalise", number[c.Renormalise]},
		{"Layout", uint64(c.Layout)},
		{"Align", uint64(c.align())},
		{"MaxRows", uint64(c.MaxRows)},
		{"FP8", number[c.FP8] + 2*number[c.RoundScales]},
		{"Extra", extra},
		{"CombineOnly", number[c.CombineOnly]},
		{"GPU", number[c.GPU]},
		{"Placement", placement},
	}
}

// digestLayout lists the fields that a digest stores exactly, rather than hashed, starting at its lowest bit. An error can then name the
// field in which two ranks differ.
var digestLayout = [...]struct {
	name string
	bits int
}{{"GPU", 1}, {"CombineOnly", 1}, {"Layout", 2}, {"FP8", 2}, {"MaxTokens", 31}, {"Policy", 2}, {"Uncovered", 1}, {"Renormalise", 1}}

// digest summarises all fields except the placement, which can change and has its own digest. The bits above digestLayout are a hash.
func (c *Config) digest() uint64 {
	hash := uint64(14695981039346656037)
	f := c.fields()
	for _, v := range f[:nFields-1] {
		for i := range 8 {
			hash = (hash ^ v.value>>(8*i)&255) * 1099511628211
		}
	}
	d := hash ^ hash>>32
	for _, l := range slices.Backward(digestLayout[:]) {
		i := slices.IndexFunc(f[:], func(f field) bool { return f.name == l.name })
		d = d<<l.bits | f[i].value&(1<<l.bits-1)
	}
	return d
}

// hashedFields names the fields that neither digestLayout nor a header has.
const hashedFields = "Align, MaxRows, Encoding or Extra with the hash"

// digestDifference returns the first field in which two digests differ, and its two values.
func digestDifference(a, b uint64) (name string, _, _ uint64) {
	for _, l := range digestLayout {
		if mask := uint64(1)<<l.bits - 1; a&mask != b&mask {
			return l.name, a & mask, b & mask
		}
		a, b = a>>l.bits, b>>l.bits
	}
	return hashedFields, a, b
}
