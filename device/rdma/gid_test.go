package rdma

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAddressRangeChoosesTheVLAN(t *testing.T) {
	table := []gid{{3, netip.MustParseAddr("10.1.0.5").As16(), true}, {5, netip.MustParseAddr("10.2.0.5").As16(), true}}
	for network, want := range map[string]int{"": 3, "10.2.0.0/16": 5, "10.9.0.0/16": 3} {
		prefix, _ := netip.ParsePrefix(network)
		g, err := chooseGID(inRange(table, Config{AddressRange: prefix}), nil, nil)
		require.NoError(t, err)
		require.Equal(t, want, g.index, network)
	}
	require.Equal(t, table, inRange(table, Config{AddressRange: netip.MustParsePrefix("10.2.0.0/16"), GIDIndex: new(3)}))
}
