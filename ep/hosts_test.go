package ep

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDefaultPlacementPrefersTheOwnHost(t *testing.T) {
	for name, c := range map[string]struct {
		cfg     Config
		prefers bool
	}{
		"flat":       {Config{}, true},
		"per rank":   {Config{Layout: PerRank}, false},
		"max rows":   {Config{MaxRows: 100}, false},
		"block rows": {Config{Layout: Padded, BlockRows: 8}, true},
	} {
		c.cfg.Experts, c.cfg.Replicas = 16, 2
		c.cfg.placeOn([]uint64{1, 1, 2, 2}, true)
		require.Equal(t, c.prefers, c.cfg.Placement.Hosts != nil, name)

		x, err := parseInheritance(newInheritance(&Buffer{cfg: c.cfg}, inherited{}).encode())
		require.NoError(t, err)
		require.Equal(t, c.cfg.Placement, x.Placement, name)
	}
}
