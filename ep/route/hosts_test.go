package route

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func hostsOf(sizes ...int) (hosts []uint64) {
	for host, size := range sizes {
		for range size {
			hosts = append(hosts, uint64(host+1))
		}
	}
	return hosts
}

func TestTokensStayOnTheirHost(t *testing.T) {
	hosts, all := hostsOf(8, 8), All(16)
	p, err := AcrossHosts(256, hosts, 2)
	require.NoError(t, err)
	digest := p.Digest()
	require.True(t, p.PreferHosts(hosts, all, nil))
	require.NoError(t, p.Validate())
	require.NotEqual(t, digest, p.Digest())
	without3 := all
	without3.Del(3)
	for src := range 16 {
		for e := range 256 {
			owner := p.Owner(e, all, src)
			require.Equal(t, hosts[src], hosts[owner])
			if after := p.Owner(e, without3, src); owner == 3 {
				require.Equal(t, uint64(2), hosts[after], "the other host's replica stands in")
			} else {
				require.Equal(t, owner, after)
			}
		}
	}
}

func TestOwnRankComesBeforeOwnHost(t *testing.T) {
	p := &Placement{Experts: 1, Ranks: 4, Replicas: [][]int{{0, 1, 2}}, Hosts: []uint64{7, 7, 0, 0}}
	owners := func() (list []int) {
		for src := range 4 {
			list = append(list, p.Owner(0, All(4), src))
		}
		return list
	}
	require.Equal(t, []int{0, 1, 2, 0}, owners(), "an unknown host is nobody's")
	p.PrimaryOnly = true
	require.Equal(t, []int{0, 0, 0, 0}, owners())
	p.Hosts = p.Hosts[:3]
	require.ErrorContains(t, p.Validate(), "hosts of 3 ranks")
}

func TestHostsAreNotPreferredAtTheCostOfBalance(t *testing.T) {
	hosts := hostsOf(3, 1)
	p := &Placement{Experts: 2, Ranks: 4, Replicas: [][]int{{0, 3}, {1, 2}}, Spread: true}
	require.False(t, p.PreferHosts(hosts, All(4), nil), "rank 0 would get three quarters of expert 0")
	require.Nil(t, p.Hosts)
	require.True(t, p.PreferHosts(hosts, All(4), []int64{1, 10}), "ranks 1 and 2 are busier in any case")

	one, err := Contiguous(8, 4, 2)
	require.NoError(t, err)
	require.False(t, one.PreferHosts(hostsOf(4), All(4), nil))
}
