package fault

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// A process whose connections are refused because it is no longer a member counts as evicted. If it was leaving, it has left: otherwise
// it would wait in Leave for a last message from peers that have already exited.
func TestDisowned(t *testing.T) {
	for _, leaving := range []bool{false, true} {
		view := View{Epoch: 7, Size: 2, Capacity: 2}
		for s := range 2 {
			view.Members = append(view.Members, Member{ID: ID{s, 1}, Nonce: Nonce{byte(s + 1)}, Host: 1})
		}
		m, _ := New(Config{Self: ID{1, 1}, View: view}, 0)
		if leaving {
			m.Step(1, Leave{})
		}
		es := m.Step(2, Disowned(ID{0, 1}, 7, "dropped"))
		left := slices.ContainsFunc(es, func(e Effect) bool { _, ok := e.(Left); return ok })
		evicted := slices.ContainsFunc(es, func(e Effect) bool { _, ok := e.(Evicted); return ok })
		require.Equal(t, []bool{leaving, !leaving}, []bool{left, evicted}, "leaving: %v, effects %v", leaving, es)
	}
}
