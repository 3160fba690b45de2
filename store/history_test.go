package store_test

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
)

// event is one operation on one key, as its client saw it.
type event struct {
	ID           int
	Verb, Key    string // put, upsert, get, range, exists, remove or wipe
	Value        uint64 // written or read
	Outcome      string // ok, exists, missing, uncertain, failed (without effect), or wrong
	Safe         bool   // the value was hard-pinned, and seen with two replicas
	Call, Return int64
	calm         bool // no fault overlapped it, so every living replica was in the pool
}

// cell is the last value of a key that has not been removed.
type cell struct {
	value uint64
	safe  bool
}

// cache is what the store promises. It may lose a value, or hide it for a while, but shows no other. It loses no safe value.
var cache = porcupine.Model{
	Init: func() any { return cell{} },
	Step: func(state, input, _ any) (bool, any) {
		c, e := state.(cell), input.(event)
		mayLack := !c.safe || !e.calm
		switch e.Verb + " " + e.Outcome {
		case "put ok":
			return mayLack, cell{e.Value, e.Safe}
		case "upsert ok", "upsert uncertain", "put uncertain":
			return true, cell{e.Value, e.Safe}
		case "put exists", "exists ok":
			return c.value != 0, c
		case "get ok", "range ok":
			return c.value == e.Value, c
		case "get missing", "range missing", "exists missing":
			return mayLack, c
		case "remove ok":
			return c.value != 0, cell{}
		case "remove missing":
			return mayLack, cell{}
		case "remove uncertain", "wipe ok", "wipe uncertain":
			return true, cell{}
		}
		return false, c
	},
}

// parseEvents reads a client's output, which has each event when it begins and again when it ends.
func parseEvents(t *testing.T, lines []string) (events []event) {
	at := map[string]int{}
	for _, line := range lines {
		var e event
		if text, ok := strings.CutPrefix(line, "event "); !ok || json.Unmarshal([]byte(text), &e) != nil {
			continue
		}
		id := fmt.Sprint(e.ID, e.Key)
		if _, begun := at[id]; !begun {
			at[id], events = len(events), append(events, e)
		}
		events[at[id]] = e
		require.NotEqual(t, "wrong", e.Outcome, "%+v", e)
	}
	return events
}

// violations returns the keys whose histories a cache cannot have.
func violations(t *testing.T, events []event, faults [][2]int64) (keys []string) {
	byKey := map[string][]porcupine.Operation{}
	for _, e := range events {
		if e.Outcome == "failed" || e.Outcome == "uncertain" && (e.Verb == "get" || e.Verb == "range" || e.Verb == "exists") {
			continue
		}
		if e.Outcome == "uncertain" {
			e.Return = math.MaxInt64
		}
		e.calm = !slices.ContainsFunc(faults, func(f [2]int64) bool { return e.Call <= f[1] && f[0] <= e.Return })
		byKey[e.Key] = append(byKey[e.Key], porcupine.Operation{Input: e, Call: e.Call, Return: e.Return})
	}
	for key, history := range byKey {
		result := porcupine.CheckOperationsTimeout(cache, history, 5*time.Minute)
		require.NotEqual(t, porcupine.Unknown, result, key)
		if result == porcupine.Illegal {
			keys = append(keys, key)
		}
	}
	return keys
}

func TestCheckerFindsViolations(t *testing.T) {
	put := event{Verb: "put", Value: 1, Outcome: "ok", Safe: true}
	get, miss := event{Verb: "get", Value: 1, Outcome: "ok"}, event{Verb: "get", Outcome: "missing"}
	var events []event
	for key, history := range map[string][]event{
		"evicted":     {{Verb: "put", Value: 1, Outcome: "ok"}, miss, get},
		"late":        {put, {Verb: "upsert", Value: 2, Outcome: "uncertain"}, get, {Verb: "get", Value: 2, Outcome: "ok"}},
		"stale":       {put, {Verb: "upsert", Value: 2, Outcome: "ok"}, get},
		"flickering":  {put, {Verb: "upsert", Value: 2, Outcome: "uncertain"}, {Verb: "get", Value: 2, Outcome: "ok"}, get},
		"resurrected": {put, {Verb: "remove", Outcome: "ok"}, get},
		"lost":        {put, miss},
	} {
		for i, e := range history {
			e.Key, e.Call, e.Return = key, int64(2*i), int64(2*i+1)
			events = append(events, e)
		}
	}
	require.ElementsMatch(t, []string{"stale", "flickering", "resurrected", "lost"}, violations(t, events, nil))
}
