package recovery

import (
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/tidwall/gjson"
)

// The routes of vLLM's fault tolerance. Release 0.32 has its status under OldStatusPath, and cannot be given the id of a round.
const (
	StatusPath    = "/v1/fault_tolerance/status"
	ApplyPath     = "/v1/fault_tolerance/apply"
	OldStatusPath = "/fault_tolerance/status"
)

// maxRanks limits the size of a group, so that a bad answer cannot make the controller use unbounded memory.
const maxRanks = 1 << 12

// State is what is known of a rank.
type State uint8

// The states of a rank.
const (
	Silent     State = iota // it does not answer, but may be alive
	Dead                    // nothing listens at its address, or its server says that its engine is dead
	Healthy                 // it takes requests
	Diagnosing              // it has stopped, and does not take instructions yet
	Unhealthy               // it waits for an instruction
)

// Paused reports whether the rank waits for its group's recovery.
func (s State) Paused() bool { return s == Diagnosing || s == Unhealthy }

// Status is a rank's answer at StatusPath.
type Status struct {
	Rank  int
	State State
	Mask  int // the number of expert-parallel ranks, if the fault has shown it

	Fault  string // the type of the exception that has paused the rank
	Masked []int  // the expert-parallel ranks for which its kernels have waited in vain

	Round      string // the id of the last instruction that the rank has got in this pause
	Recovering bool   // the rank is carrying out that instruction
	Error      string // why that instruction failed, if it did
}

// ParseStatus parses a response from StatusPath. It returns false if the body is not the status of exactly one rank.
func ParseStatus(body []byte) (Status, bool) {
	engines := gjson.GetBytes(body, "engines").Array()
	if len(engines) != 1 {
		return Status{}, false
	}
	e := engines[0]
	state, known := map[string]State{"healthy": Healthy, "diagnosing": Diagnosing, "unhealthy": Unhealthy, "dead": Dead}[e.Get("status").Str]
	id := e.Get("id")
	if !known || id.Type != gjson.Number || id.Num < 0 || id.Num >= maxRanks {
		return Status{}, false
	}
	s := Status{Rank: int(id.Int()), State: state, Mask: int(min(e.Get("mask.#").Int(), maxRanks)), Round: e.Get("last_ft_request_id").Str,
		Recovering: e.Get("ft_state").Str == "recovering", Error: e.Get("ft_error").Str, Fault: e.Get("fault_info").Str}
	for i, bit := range e.Get("mask").Array() {
		if i < s.Mask && bit.Bool() {
			s.Masked = append(s.Masked, i)
		}
	}
	return s, true
}

// faulted reports whether the rank has paused after an exception, and not because it was told to.
func (s *Status) faulted() bool {
	return s.State == Unhealthy && s.Fault != "" && s.Fault != "FaultTolerancePause"
}

// suspects returns the ranks of a group of this size to which the masked expert-parallel ranks belong.
func (s *Status) suspects(size int) (ranks []int) {
	for _, i := range s.Masked {
		ranks = append(ranks, i*size/s.Mask)
	}
	return slices.Compact(ranks)
}

var deadRanks = regexp.MustCompile(`dead_dp_ranks=\[([0-9, ]*)\]`)

// removed returns the ranks that earlier rounds have removed. vLLM reveals them only in the error with which it refuses a scale_down.
func (s *Status) removed() (ranks []int, ok bool) {
	found := deadRanks.FindStringSubmatch(s.Error)
	if found == nil {
		return nil, false
	}
	return parseRanks(strings.ReplaceAll(found[1], " ", ""))
}

func parseRanks(list string) (ranks []int, ok bool) {
	for word := range strings.FieldsFuncSeq(list, func(c rune) bool { return c == ',' }) {
		rank, err := strconv.ParseUint(word, 10, 16)
		if err != nil || rank >= maxRanks {
			return nil, false
		}
		ranks = append(ranks, int(rank))
	}
	return ranks, true
}
