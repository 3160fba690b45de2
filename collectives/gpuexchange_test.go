package collectives

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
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
