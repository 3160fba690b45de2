package recovery

import (
	"encoding/json"
	"strconv"
	"strings"
)

// The kinds of instructions.
const (
	Pause     = "pause"
	Retry     = "retry"
	ScaleDown = "scale_down"
)

// Instruction is a command that is posted to a rank's ApplyPath. Its id encodes all of its fields, so any proxy that sees the id can send
// the same instruction to further ranks.
type Instruction struct {
	Kind  string
	Nonce string // vLLM keeps the keys of a round, so no id may be used twice
	// Removed lists the ranks that ScaleDown removes, including those of earlier rounds. vLLM refuses an empty list, and its error then
	// names the ranks of earlier rounds.
	Removed []int

	// The address at which the lowest remaining rank will serve the group's store, if ScaleDown removes the rank that serves it now.
	StoreHost string
	StorePort int
}

// IsQuestion reports whether the instruction is a ScaleDown without ranks. It is sent only to learn from vLLM's refusal which ranks were
// removed earlier.
func (i *Instruction) IsQuestion() bool { return i.Kind == ScaleDown && len(i.Removed) == 0 }

// ID returns the id of the round.
func (i *Instruction) ID() string {
	ranks := make([]string, len(i.Removed))
	for n, rank := range i.Removed {
		ranks[n] = strconv.Itoa(rank)
	}
	return strings.Join([]string{"serry", i.Kind, i.Nonce, strings.Join(ranks, ","), i.StoreHost, strconv.Itoa(i.StorePort)}, "/")
}

// parseID decodes the id of a Retry or ScaleDown round. It returns false for other ids, such as those of another kind of controller.
func parseID(id string) (i Instruction, ok bool) {
	parts := strings.Split(id, "/")
	if len(parts) != 6 || parts[1] != Retry && parts[1] != ScaleDown {
		return i, false
	}
	i = Instruction{Kind: parts[1], Nonce: parts[2], StoreHost: parts[4]}
	i.Removed, _ = parseRanks(parts[3])
	i.StorePort, _ = strconv.Atoi(parts[5])
	return i, i.ID() == id
}

// Body returns the body of the request.
func (i *Instruction) Body() []byte {
	params := map[string]any{}
	if i.Kind == ScaleDown {
		params = map[string]any{"removed_dp_ranks": append([]int{}, i.Removed...), "dp_master_ip": i.StoreHost, "dp_store_port": i.StorePort}
	}
	body, _ := json.Marshal(map[string]any{"instruction": i.Kind, "request_id": i.ID(), "params": params})
	return body
}
