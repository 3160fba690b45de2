package plan

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyLargeStepsUseRelays(t *testing.T) {
	const row = 7168
	for name, rdma := range map[string]RDMACosts{"TCP": {}, "RDMA": {Wire: 0.01, Register: 5000, Pin: 0.02}} {
		var members []Member
		for rank := range 16 {
			costs := Costs{Hop: 50, Copy: 0.03, Latency: 20_000, Message: 5000, Byte: 0.3, Wire: 0.08}
			members = append(members, Member{Rank: rank, Host: uint64(rank / 8), Cores: 64, Costs: costs, RDMA: rdma})
		}
		p := New(members, Options{})
		for _, onGPU := range []bool{false, true} {
			require.False(t, p.Relays(3*row, row, onGPU), name)
			require.False(t, name == "TCP" && p.Relays(4*8*row, 8*row, onGPU), "one token of f32, with its result")
			require.True(t, p.Relays(3*4096*row, 4096*row, onGPU), name)
		}
		require.True(t, New(members, Options{Force: TwoLevel}).Relays(2, 1, false))
		require.False(t, New(members, Options{Force: OneShot}).Relays(1<<30, 1, false))
	}
}
