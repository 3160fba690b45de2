package ep

import (
	"errors"
	"fmt"
	"strings"

	"github.com/serry-project/serry/ep/route"
)

// These errors report a mistake of the caller. Unless they come inside *ErrPoisoned, nothing was sent and the handle is unchanged.
var (
	// ErrStale means that the handle was released, or that the group has changed since its dispatch.
	ErrStale = errors.New("ep: stale handle: it was released, or the group has changed since its dispatch")
	// ErrUsed means that Result or Fail has already ended the handle.
	ErrUsed = errors.New("ep: the result of this handle was already taken")
	// ErrOutOfStep means that a handle's calls were not in the order StartDispatch, Recv, StartCombine, Result.
	ErrOutOfStep = errors.New("ep: out of step")
	// ErrNoBuffer means that Config.Handles handles are in use. Release one first.
	ErrNoBuffer = errors.New("ep: too many live handles")
	// ErrDType means that the rows do not have the type Config.DType.
	ErrDType = errors.New("ep: the row type of the call differs from Config.DType")
	// ErrDevice means that an argument is not in the memory that Config.GPU and Config.Device specify.
	ErrDevice = errors.New("ep: an argument is on the wrong device")
	// ErrClosed means that the Buffer was closed.
	ErrClosed = errors.New("ep: closed")
	// ErrGrown means that the group has more ranks than the placement. Call SetPlacement first.
	ErrGrown = errors.New("ep: the group has more ranks than the placement")
	// ErrStaleRouting means that the active ranks or the placement have changed since a Routing was made. *ErrPoisoned wraps it.
	ErrStaleRouting = errors.New("ep: the routing was made for another set of ranks or another placement: dispatch with expert ids again")
	// ErrSelf means that this rank is not active in its group.
	ErrSelf = errors.New("ep: this rank is not active in its group")
)

// errDType is ErrDType with the argument and both types.
type errDType struct {
	arg       string
	has, want DType
}

func (e *errDType) Error() string {
	return fmt.Sprintf("ep: %s is %v, but Config.DType is %v", e.arg, e.has, e.want)
}

func (e *errDType) Unwrap() error { return ErrDType }

// wrongType returns the error for rows that do not have the type Config.DType. For a Buffer from Open it is ErrDType itself, since existing
// callers may compare it with ==.
func (b *Buffer) wrongType(arg string, has, want DType) error {
	if b.limits.terse {
		return ErrDType
	}
	return &errDType{arg: arg, has: has, want: want}
}

// ErrInvalidExpert identifies an expert id that is out of range.
type ErrInvalidExpert = route.ErrInvalidExpert

// ErrTooManyTokens means that a batch exceeds Config.MaxTokens, or does not fit in the staging buffer. The step fails on all ranks.
type ErrTooManyTokens struct {
	Tokens, Max int // the batch's tokens, and Config.MaxTokens
	Bytes, Slot int // if the batch does not fit: the bytes that it needs, and the size of the staging buffer
}

func (e *ErrTooManyTokens) Error() string {
	if e.Bytes > 0 {
		return fmt.Sprintf("ep: %d tokens need %d bytes, the group's slot has %d", e.Tokens, e.Bytes, e.Slot)
	}
	return fmt.Sprintf("ep: %d tokens, at most %d are agreed (Config.MaxTokens)", e.Tokens, e.Max)
}

// ErrShape means that a slice has the wrong length.
type ErrShape struct {
	Arg       string
	Len, Want int
}

func (e *ErrShape) Error() string {
	return fmt.Sprintf("ep: %s has %d elements, want %d", e.Arg, e.Len, e.Want)
}

// ErrUncovered means that a token chose an expert that no active rank holds, and Config.Uncovered is Error.
type ErrUncovered struct{ Token, K, Expert int }

func (e *ErrUncovered) Error() string {
	return fmt.Sprintf("ep: token %d, choice %d: no active rank holds expert %d", e.Token, e.K, e.Expert)
}

// ErrOverflow means that a rank received more rows than it has room for.
type ErrOverflow struct{ Rows, Max int }

func (e *ErrOverflow) Error() string {
	return fmt.Sprintf("ep: received %d rows, at most %d fit (Config.MaxRows, the group's slot, or one expert's block in the layout Padded)", e.Rows, e.Max)
}

// ErrCorrupt means that this rank received malformed data from another rank.
type ErrCorrupt struct {
	Rank int
	Why  string
}

func (e *ErrCorrupt) Error() string {
	return fmt.Sprintf("ep: corrupt part of group rank %d: %s", e.Rank, e.Why)
}

// ErrMismatch means that two ranks have different configurations, or are in different layers. All ranks return the same error.
type ErrMismatch struct {
	Rank         int    // the lowest rank whose configuration differs from that of the lowest active rank
	Field        string // the name of a field of Config, or "Placement", "Routing", "Layer", "position", "half" or "version"
	Theirs, Want uint64 // the field's value on Rank, and on the lowest active rank; for a placement, these are digests
}

func (e *ErrMismatch) Error() string {
	field, theirs, want := e.Field, e.Theirs, e.Want
	switch {
	case field == "Config":
		field, theirs, want = digestDifference(theirs, want)
	case field == "Placement":
		return fmt.Sprintf("ep: group rank %d has a different Placement than the lowest rank", e.Rank)
	case field == "Layer":
		return fmt.Sprintf("ep: group rank %d is in %s, but the lowest rank is in %s%s",
			e.Rank, layerName(theirs), layerName(want), beginAgain)
	case field == "position":
		return fmt.Sprintf("ep: group rank %d is in step %d after a Boundary, but the lowest rank is in step %d%s",
			e.Rank, theirs+1, want+1, beginAgain)
	case field == "Routing" && theirs == 0:
		return fmt.Sprintf("ep: group rank %d starts a new dispatch, but a lower rank reuses the routing of an earlier one", e.Rank)
	case field == "Routing" && want == 0:
		return fmt.Sprintf("ep: group rank %d reuses the routing of an earlier dispatch, but a lower rank starts a new one", e.Rank)
	case field == "Routing":
		return fmt.Sprintf("ep: group rank %d has a stale routing: a lower rank reuses that of a different dispatch", e.Rank)
	}
	return fmt.Sprintf("ep: group rank %d has %s %v, the lowest rank has %v", e.Rank, field, fieldValue(field, theirs), fieldValue(field, want))
}

const beginAgain = ": no rank is evicted, because there is no majority or an expert would lose its last holder; " +
	"begin the next pass on all ranks"

// layerName describes the argument of SetLayer.
func layerName(layer uint64) string {
	if int64(layer) < 0 {
		return "a step without a layer number"
	}
	return fmt.Sprint("layer ", layer)
}

// fieldValue formats the value of a Config field as it would appear in source code.
func fieldValue(field string, v uint64) any {
	names := map[string][]string{
		"Policy": {"Fail", "Rerun", "Continue"}, "Uncovered": {"Drop", "Error"}, "Layout": {"Flat", "ExpertMajor", "Padded", "PerRank"},
		"CombineOnly": {"false", "true"}, "Renormalise": {"false", "true"}, "GPU": {"false", "true"},
		"FP8": {"false", "true", "false with RoundScales", "true with RoundScales"},
	}[field]
	switch {
	case field == "DType":
		return DType(v)
	case v < uint64(len(names)):
		return names[v]
	}
	return v
}

// Reason says why a rank failed a step.
type Reason uint8

// These are the reasons. On the rank that failed the step, *ErrPoisoned wraps the error that the comment names.
const (
	ReasonNone          Reason = iota
	ReasonTooManyTokens        // the rank failed with *ErrTooManyTokens
	ReasonInvalidExpert        // the rank failed with *ErrInvalidExpert
	ReasonShape                // the rank failed with *ErrShape
	ReasonUncovered            // the rank failed with *ErrUncovered
	ReasonOverflow             // the rank failed with *ErrOverflow
	ReasonCorrupt              // the rank failed with *ErrCorrupt
	ReasonFailed               // the caller called Handle.Fail, or the compute function of Step returned an error
	ReasonReleased             // the caller released the handle before its combine
	ReasonConfig               // the rank's configuration is invalid
	ReasonMismatch             // the rank failed with *ErrMismatch
	ReasonMemory               // the rank had no memory for its rows, on the host, on its GPU, or within the limit on shared memory
	ReasonStaleRouting         // the rank failed with ErrStaleRouting
	ReasonDType                // the rank failed with ErrDType
	ReasonInput                // the caller set Batch.Invalid
	reasonDetours              // like ReasonOverflow, but the step is repeated (detour.go)
	reasons
)

func (r Reason) String() string {
	switch r {
	case ReasonTooManyTokens:
		return "too many tokens"
	case ReasonInvalidExpert:
		return "invalid expert"
	case ReasonShape:
		return "wrong shape"
	case ReasonUncovered:
		return "uncovered expert"
	case ReasonOverflow, reasonDetours:
		return "overflow"
	case ReasonCorrupt:
		return "corrupt part"
	case ReasonFailed:
		return "computation failed"
	case ReasonReleased:
		return "handle released"
	case ReasonConfig:
		return "invalid configuration"
	case ReasonMismatch:
		return "mismatch"
	case ReasonMemory:
		return "out of memory"
	case ReasonStaleRouting:
		return "stale routing"
	case ReasonDType:
		return "wrong type"
	case ReasonInput:
		return "invalid input"
	}
	return fmt.Sprintf("reason %d", uint8(r))
}

// ErrPoisoned means that a rank could not do its share of the step, and told the others. The step fails on all ranks with the same
// Rank and Reason, and the Output is not written. The group and the Buffer remain usable for the next step.
type ErrPoisoned struct {
	Rank   int
	Reason Reason
	A, B   uint32 // details that depend on the reason: usually the value that was found, and the value that is allowed
	Err    error  // this rank's own error, if it has one, such as *ErrTooManyTokens

	text       string // the error text that Rank's caller supplied, with a Buffer from New
	everywhere bool   // all ranks have called Fail with that text
}

func (e *ErrPoisoned) Error() string {
	s := fmt.Sprintf("ep: group rank %d failed the step: %v", e.Rank, e.Reason)
	switch e.Reason {
	case ReasonTooManyTokens, ReasonOverflow, reasonDetours:
		s += fmt.Sprintf(" (%d, at most %d)", e.A, e.B)
	case ReasonInvalidExpert: // A holds the expert id, which may be negative
		s += fmt.Sprintf(" (%d, want -1 to %d)", int32(e.A), e.B)
	case ReasonShape:
		s += fmt.Sprintf(" (%d elements, want %d)", e.A, e.B)
	case ReasonDType:
		s += fmt.Sprintf(" (%v, want %v)", DType(e.A), DType(e.B))
	case ReasonReleased:
		s += " (after an error or a panic)"
	case ReasonUncovered:
		s += fmt.Sprintf(" (%d)", e.A)
	}
	switch {
	case e.text != "" && e.Err != nil && strings.HasPrefix(e.Err.Error(), e.text):
		s += ": " + e.Err.Error()
	case e.text != "" && e.Err != nil:
		s += ": " + e.text + "; on this rank: " + e.Err.Error()
	case e.text != "":
		s += ": " + e.text
	case e.Err != nil:
		s += "; on this rank: " + e.Err.Error()
	}
	if e.everywhere {
		s += " (on all ranks)"
	}
	return s
}

// OnAllRanks reports whether every rank has called Handle.Fail with the same text.
func (e *ErrPoisoned) OnAllRanks() bool { return e.everywhere }

func (e *ErrPoisoned) Unwrap() error { return e.Err }

// ErrRerun replaces *RankLost under the policy Rerun. The caller should repeat the step with the same input, as Step does. All
// survivors get the error for the same step. With a Buffer from New, Result reports each step's own outcome.
//
// With a Buffer from Open and overlapping steps, one rank may get the error from StartDispatch of a later step, while another gets it
// from Result of an earlier one. In that case, start no new step. Finish each live handle (Recv, StartCombine, Result), oldest first,
// and then repeat the lost steps in order. They are always the newest ones.
type ErrRerun struct {
	Epoch uint64 // the epoch of the first version without the lost ranks
	Lost  []int  // the group ranks that were lost; none if route.Placement.Shares has made a rank overflow
	Err   error  // the group's error
}

func (e *ErrRerun) Error() string {
	if errors.Is(e.Err, errDetours) {
		return errDetours.Error()
	}
	return fmt.Sprintf("ep: group ranks %v lost, repeat the step in epoch %d", e.Lost, e.Epoch)
}

func (e *ErrRerun) Unwrap() error { return e.Err }
