package pg

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/mesh"
)

// Ranks 1 and 2 join together. Rank 0 knew group 7 and has died, perhaps after describing it to rank 2. If rank 1 took the group for
// closed, rank 2 would wait in it for ever.
func TestJoinerFailsGroupWithUnknownOptions(t *testing.T) {
	m := &fault.Welcome{Gained: slots.Of(1, 2)}
	for s := range 4 {
		m.View.Members = append(m.View.Members, fault.Member{ID: fault.ID{Slot: s, Inc: 1}, Nonce: fault.Nonce{byte(s + 1)}})
	}
	m.Groups = []fault.Group{{ID: worldID, Slots: slots.Of(0, 1, 2, 3)}, {ID: 7, Slots: slots.Of(0, 1, 2)},
		{ID: 8, Slots: slots.Of(1, 3)}, {ID: 9, Slots: slots.Of(1, 3)}}
	opts := map[uint64]groupRecord{8: {createdAt: 5}}
	markUnknownGroups(m, opts, map[mesh.Nonce]bool{{4}: true}) // rank 3 has answered: group 9 is closed
	require.Equal(t, map[uint64]groupRecord{7: {unknown: true}, 8: {createdAt: 5}}, opts)
}

// A joiner is admitted, cut off and evicted while it is still asking a member for a group's options. That member will always refuse it,
// so it must stop asking.
func TestJoinerEvictedWhileFetchingOptions(t *testing.T) {
	opts := map[uint64]groupRecord{}
	told, err := mergeOptions(fault.Refused{Reason: "rank 3 has forgotten this process"}, opts)
	require.False(t, told)
	require.ErrorIs(t, err, ErrEvicted)
	require.ErrorContains(t, err, "rank 3 has forgotten this process")
	told, err = mergeOptions(fault.Stale{}, opts)
	require.False(t, told)
	require.NoError(t, err)
}
