package route

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// With Spread, each holder of an expert serves an equal number of sources, even if a source holds the expert itself.
func TestSpreadDoesNotPreferTheSource(t *testing.T) {
	p, err := Contiguous(16, 4, 2)
	require.NoError(t, err)
	home := p.Digest()
	p.Spread = true
	require.NotEqual(t, home, p.Digest(), "ranks that route differently must not agree")
	for e := range p.Experts {
		by := map[int]int{}
		for src := range p.Ranks {
			o := p.Owner(e, All(4), src)
			require.Contains(t, p.Replicas[e], o)
			by[o]++
		}
		for _, r := range p.Replicas[e] {
			require.Equal(t, 2, by[r], "expert %d, rank %d", e, r)
		}
	}
	require.Equal(t, -1, p.Owner(0, Ranks{}, 0))
}

func TestAcrossHosts(t *testing.T) {
	for _, hosts := range [][]uint64{{7, 7, 7, 7}, {1, 2, 3}, {0, 0, 0}} {
		got, err := AcrossHosts(13, hosts, 2)
		require.NoError(t, err)
		want, _ := Contiguous(13, len(hosts), 2)
		require.Equal(t, want, got)
	}
	for _, c := range []struct {
		hosts    []uint64
		replicas int
		balanced bool
	}{
		{[]uint64{1, 1, 2, 2}, 2, true}, {[]uint64{1, 1, 2, 2, 3, 3}, 2, true}, {[]uint64{1, 2, 3, 1, 2, 3}, 3, true},
		{[]uint64{1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 4, 4, 4, 4}, 2, true}, {[]uint64{1, 1, 2, 2}, 3, true},
		{[]uint64{1, 1, 1, 2}, 2, false}, {[]uint64{1, 1, 0, 0}, 2, false},
	} {
		for experts := 1; experts <= 260; experts++ {
			p, err := AcrossHosts(experts, c.hosts, c.replicas)
			require.NoError(t, err)
			require.NoError(t, p.Validate())
			for rank, host := range c.hosts {
				var others Ranks
				for r, h := range c.hosts {
					if r != rank && (h != host || h == 0) {
						others.Add(r)
					}
				}
				require.Empty(t, p.Lost(others), "%d experts on %v", experts, c.hosts)
				if share := (c.replicas*experts + len(c.hosts) - 1) / len(c.hosts); c.balanced {
					require.LessOrEqual(t, len(p.Resident(rank)), share+1, "%d experts on %v", experts, c.hosts)
				}
			}
		}
	}
}
