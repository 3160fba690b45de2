package collectives

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// Programs outside this module call Pull, so its signature must not change or name an internal type.
var _ func(*Blocks, int, []byte, []byte) = (*Blocks).Pull

func TestPullReadsWithoutAnExecutor(t *testing.T) {
	c, from := &common{}, &peer{}
	c.reader.common = c
	o := &Op{Ver: &Version{peers: []*peer{nil, from}}}
	x := &Blocks{c: &stagingPath{common: c}, op: o}
	key, dst := device.Key{ID: 3, Secret: 5}, make([]byte, 16)

	x.Pull(1, extent{}.append(nil), nil)
	require.Empty(t, o.remote.reads, "an empty reference needs no read")

	x.Pull(1, extent{key, 64, 16}.append(nil), dst)
	require.Len(t, o.remote.reads, 1)
	r := o.remote.reads[0]
	require.Same(t, from, r.from)
	require.Equal(t, readDue, r.state, "the next Step posts it")
	require.Equal(t, []device.Request{{Op: device.Read, Key: key, Offset: 64, Local: dst}}, r.requests)
}

func TestPullsStartWithTheNextRank(t *testing.T) {
	c := &common{cfg: Config{Rank: 2}, size: 5}
	c.reader.common = c
	o := &Op{Ver: &Version{}}
	x := &Blocks{c: &stagingPath{common: c}, op: o}
	for rank := range c.size {
		o.Ver.peers = append(o.Ver.peers, &peer{Member: Member{Rank: rank}})
		if rank != c.cfg.Rank {
			x.Pull(rank, extent{length: 1}.append(nil), make([]byte, 1))
		}
	}
	require.False(t, x.QueuePulls(&executor.Executor{Pool: &executor.Pool{}}), "no peer's memory is mapped")
	var order []int
	for _, r := range o.remote.reads {
		order = append(order, r.from.Rank)
	}
	require.Equal(t, []int{3, 4, 0, 1}, order)
}
