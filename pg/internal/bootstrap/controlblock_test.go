package bootstrap

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/mesh"
)

// quietHandler ignores the events of a mesh in which no frame is sent.
type quietHandler struct{ mesh.Handler }

func (quietHandler) Died(*mesh.Peer)                  {}
func (quietHandler) Linked(*mesh.Peer)                {}
func (quietHandler) Tick(time.Duration) time.Duration { return 0 }

func TestALateLowestRankDoesNotSplitItsHost(t *testing.T) {
	long.Slow(t)
	var meshes []*mesh.Mesh
	var members []fault.Member
	for rank := range 8 {
		m, err := mesh.Open(t.Context(), mesh.Config{World: [16]byte{1}, Key: []byte("key"), Arena: 1 << 20})
		require.NoError(t, err)
		t.Cleanup(func() { _ = m.Close() })
		require.NoError(t, m.Start(quietHandler{}))
		for _, other := range meshes {
			_, err := m.Connect(t.Context(), other.Addr())
			require.NoError(t, err)
			_, err = other.Await(t.Context(), m.Addr())
			require.NoError(t, err)
		}
		meshes = append(meshes, m)
		members = append(members, fault.Member{ID: fault.ID{Slot: rank}, Nonce: fault.Nonce(m.Nonce())})
	}
	var g errgroup.Group
	blocks := make([][]byte, len(meshes))
	for rank, m := range meshes {
		g.Go(func() (err error) {
			if rank == 0 {
				time.Sleep(2500 * time.Millisecond)
			}
			blocks[rank], err = ShareWords(t.Context(), m, rank, members)
			return err
		})
	}
	require.NoError(t, g.Wait())
	blocks[0][0] = 7
	for rank, block := range blocks {
		require.EqualValues(t, 7, block[0], "rank %d has another block", rank)
	}
}
