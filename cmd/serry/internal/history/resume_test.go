package history

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/slots"
)

// twoLosses is a run in which an operation reports the loss of rank 3. Rank 2 dies next, and ranks 0 and 1 call Resume.
func twoLosses(resumed ...Event) *Run {
	s := founded(4)
	s.Live = false
	s.kill(3)
	s.view(2, three, slots.Of(3), 0, 1, 2)
	s.op(1, lost(2, 3), 0, 1, 2)
	s.kill(2)
	s.view(3, slots.Of(0, 1), slots.Of(2), 0, 1)
	for p, e := range resumed {
		s.put(p, Event{Kind: Issue, Group: world, Op: Resume, Call: 2})
		e.Kind, e.Group, e.Op, e.Call = Return, world, Resume, 2
		s.put(p, e)
	}
	return s.Run
}

func TestResume(t *testing.T) {
	first, second := ok(0, 2, three), ok(0, 3, slots.Of(0, 1))
	require.Empty(t, Check(twoLosses(first, first)))
	require.Empty(t, Check(twoLosses(first, Event{Outcome: Failed})))

	found := Check(twoLosses(first, second))
	require.Len(t, found, 2)
	require.Contains(t, found[0].String(), "different sets")
	require.Contains(t, found[1].String(), "P1: rank 1 (incarnation 1): resume")
	require.Contains(t, found[1].String(), "acknowledges the loss of [2] in epoch 3")
}
