package catalog

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// withFullOwner returns a simulation whose new master has accepted an owner of so many objects. Their reports are under way.
func withFullOwner(t *testing.T, objects int) (*simulation, *simOwner) {
	s := &simulation{t: t, random: rand.New(rand.NewPCG(1, 0)), records: map[string][]byte{}, purgeStep: scanStep, policy: Policy{
		ClientTTL: time.Hour, HighWatermark: 1, MaxObjects: MaxObjects,
	}}
	x := s.newSegment(false, 64<<20)
	o := &simOwner{name: "a", segments: []*simSegment{x}}
	s.owners = []*simOwner{o}
	s.startMaster()
	t.Cleanup(func() { s.c.Close() })
	for x.revision == 0 {
		s.step(false)
	}
	for n := range objects {
		p := protocol.Piece{
			PieceID: protocol.PieceID{Version: s.c.ledger.NextVersion()}, Shape: protocol.Shape{Size: 64, Stripe: 64}, Tenant: []byte("t"),
			Key: simKey(n).Bytes, Offset: uint64(64 * n), Replicas: 1, Pin: info.NoPin,
		}
		x.pieces[p.PieceID] = p
	}
	s.startMaster()
	for o.owner == nil || len(o.up.queue) < objects {
		s.step(false)
	}
	return s, o
}

func (s *simulation) deliver(o *simOwner, reports int) {
	for range reports {
		m := o.up.next()
		require.NoError(s.t, s.c.Owners.Handle(o.owner, &m))
	}
}

func (s *simulation) exists(n int) bool {
	var out codec.Encoder
	s.c.Exist(s.client, []Key{simKey(n)}, true, &out)
	return out[0] == uint8(protocol.OK)
}

func TestRecoveryEndsWhileAnOwnerStillReports(t *testing.T) {
	s, o := withFullOwner(t, 100)
	s.deliver(o, 50)
	require.True(t, s.c.Owners.Recovering())
	s.c.Advance(recoveryTime)
	s.c.Tick()
	require.False(t, s.c.Owners.Recovering())
	require.Equal(t, []bool{true, false}, []bool{s.exists(0), s.exists(98)})
	s.c.Remove(s.client, []Key{simKey(99)}, false, new(codec.Encoder))
	s.deliver(o, len(o.up.queue))
	require.Equal(t, []bool{true, false}, []bool{s.exists(98), s.exists(99)})
}

func TestOwnerLeavesInBoundedSteps(t *testing.T) {
	const objects = 5 * scanStep
	s, o := withFullOwner(t, objects)
	s.deliver(o, len(o.up.queue))
	s.c.Owners.Detach(o.owner)
	require.Equal(t, objects-scanStep, s.c.replicas.Len())
	require.Equal(t, []bool{false, false}, []bool{s.exists(0), s.exists(objects - 1)})
	for before, busy := s.c.replicas.Len(), true; busy; before = s.c.replicas.Len() {
		busy = s.c.Tick()
		require.LessOrEqual(t, before-s.c.replicas.Len(), scanStep)
	}
	require.Zero(t, s.c.objects.Len())
	others := 0
	for n := range objects {
		require.True(t, s.c.ledger.MayHold(simKey(n).Hash), fmt.Sprint(n))
		if s.c.ledger.MayHold(simKey(objects + n).Hash) {
			others++
		}
	}
	require.Less(t, others, objects/100)
}

func TestProofOfDeathCoversAConnectionThatHasNotEnded(t *testing.T) {
	s, o := withFullOwner(t, 1)
	s.deliver(o, len(o.up.queue))
	s.c.Owners.Dead([]byte(o.name))
	s.c.Owners.Detach(o.owner)
	require.Empty(t, s.c.Overview().Segments)
}

func TestDrainFailsIfTheOwnerDisconnects(t *testing.T) {
	s, o := withFullOwner(t, 10)
	s.deliver(o, len(o.up.queue))
	require.True(t, s.exists(0))
	d, err := s.c.NewDrain([]string{o.name}, DrainOptions{})
	require.NoError(t, err)
	s.disconnect(o)
	done, err := d.Step()
	require.True(t, done)
	require.ErrorIs(t, err, protocol.ErrNoSegment)
	require.ErrorContains(t, err, `"`+o.name+`"`)
}
