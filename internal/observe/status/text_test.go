package status

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestColumns: a rank of which only a sentence is known does not push those below it out of their columns.
func TestColumns(t *testing.T) {
	on := func(rank int) Rank {
		return Rank{Rank: rank, PID: 4000 + rank, Address: "127.0.0.1:40000", State: Running, Groups: []Group{{ID: 1, Entered: 7, Completed: 7, Operation: "all_reduce", Bytes: 4}}}
	}
	w := World{ID: "ab", Ranks: []Rank{on(0), {Rank: 1, State: Out, Why: "stopped, and not a member in epoch 2"}, on(2)}}
	var out strings.Builder
	require.NoError(t, w.Print(&out))
	lines := strings.Split(out.String(), "\n")[1:]
	require.Equal(t, strings.Index(lines[0], "operation"), strings.Index(lines[1], "all_reduce"))
	require.Equal(t, strings.Index(lines[0], "group"), strings.Index(lines[2], "stopped, and not a member in epoch 2"))
	require.Equal(t, strings.Replace(lines[1], "0     4000", "2     4002", 1), lines[3])
}

// TestBeforeTheFirstOperation: a rank that has run none is no riddle.
func TestBeforeTheFirstOperation(t *testing.T) {
	w := World{ID: "ab", Ranks: []Rank{{PID: 40, State: Running, Groups: []Group{{ID: 1}}}}}
	var out strings.Builder
	require.NoError(t, w.Print(&out))
	line := strings.Split(out.String(), "\n")[2]
	require.Contains(t, line, "none yet")
	require.NotContains(t, line, "?")
}

// A program that only dispatches runs its operations in its buffer's group, and must not look idle.
func TestAnUnusedWorldIsNotShown(t *testing.T) {
	r := Rank{Groups: []Group{{ID: 1}, {ID: 2, Entered: 3}, {ID: 3, Entered: 100}, {ID: 4, Entered: 5}}}
	shown := func() ID {
		g, _ := r.main()
		return g.ID
	}
	require.Equal(t, ID(3), shown())
	r.Groups[0].Entered = 1
	require.Equal(t, ID(1), shown())
	r.Groups[0].Entered, r.Groups[1].Waits = 0, []Wait{{Seconds: 1}}
	require.Equal(t, ID(2), shown())
}

func TestLinkLines(t *testing.T) {
	w := World{ID: "ab", Ranks: []Rank{
		{Rank: 0, Links: map[string][]int{"shm": {1}, "rdma": {2}, "tcp": {3}}},
		{Rank: 1, Links: map[string][]int{"shm": {0}, "rdma": {2}, "tcp": {3}}},
		{Rank: 2, Links: map[string][]int{"rdma": {0, 1}, "tcp": {3}}},
		{Rank: 3, State: Silent},
	}}
	require.Equal(t, []string{"links: rdma from 0-1 to 2", "links: rdma from 2 to 0-1", "links: shm among ranks 0-1", "links: tcp from 0-2 to 3"}, w.linkLines())
}
