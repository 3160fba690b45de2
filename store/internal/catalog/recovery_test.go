package catalog

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Owners of 0.2.0 report in any order.
func TestRecoveredObjectsAreOrderedByTheirPuts(t *testing.T) {
	s := newDrainBed(t, 100, 100)
	s.deliver(s.owners[0])
	s.deliver(s.owners[1])
	s.startMaster()
	t.Cleanup(s.c.Close)
	for _, o := range s.owners {
		s.connect(o)
		for len(o.up.queue) > 0 {
			s.report(o)
		}
	}
	for s.c.Owners.mounted[0].state == recording {
		s.stepRound()
	}
	for _, o := range s.owners {
		for len(o.down.queue) > 0 {
			from := len(o.up.queue)
			s.command(o)
			if pieces := len(o.up.queue) - from - 1; pieces > 0 {
				rand.Shuffle(pieces, reflect.Swapper(o.up.queue[from:]))
			}
		}
		s.deliver(o)
	}
	s.c.evictor.fromTenant(s.c.tenants[0], 10*drainedBytes, Demand, false)
	require.Equal(t, keysDown(99, 11, 1), s.keysOf(&s.c.tenants[0].lists[unpinned], byTenant))
	d, err := s.c.NewDrain([]string{"a"}, DrainOptions{})
	require.NoError(t, err)
	require.Equal(t, append([]string{"key-0"}, keysDown(98, 12, 2)...), s.run(d))
	require.Equal(t, keysDown(99, 11, 1), s.keysOf(&s.c.Owners.byID[s.owners[1].segments[0].id].lists[unpinned], bySegment))
}

func TestAgesGrowWithVersions(t *testing.T) {
	var a ages
	for n := range uint64(3 * maxCheckpoints) {
		a.note(1000+10*n, time.Duration(n)*time.Second)
	}
	require.LessOrEqual(t, len(a.checkpoints), maxCheckpoints)
	require.Negative(t, a.of(999))
	require.InDelta(t, 3*maxCheckpoints-1, a.of(1000+30*maxCheckpoints).Seconds(), 1)
	for version := uint64(1); version < 1000+31*maxCheckpoints; version += 7 {
		require.Less(t, a.of(version), a.of(version+1))
	}
}

func TestSoftPinOfARecoveredObjectCountsFromItsReport(t *testing.T) {
	s, o := withFullOwner(t, 10)
	s.deliver(o, len(o.up.queue))
	k := simKey(0)
	_, x := s.c.find(0, &k)
	x.pinTime = 10
	s.c.Advance(s.now + 9*time.Second)
	require.False(t, s.c.evictor.pinEnded(x))
	s.c.Advance(s.now + 11*time.Second)
	require.True(t, s.c.evictor.pinEnded(x))
}

func TestPutWaitsForMemoryThatIsMounting(t *testing.T) {
	s, o := withFullOwner(t, 100)
	s.deliver(o, 50)
	s.c.Advance(recoveryTime)
	s.c.Tick()
	pool := s.c.Overview()
	require.Equal(t, []any{"recovering", &info.Recovery{Segments: 1, Copies: 50}}, []any{pool.Role, pool.Recovery})
	k := simKey(100)
	k.Size = 64
	begin := func() (Wait, codec.Encoder) {
		var out codec.Encoder
		wait, _ := s.c.Begin(s.client, &Put{Hold: 1, Keys: []Key{k}, Urgency: Desperate, Last: true}, &out)
		return wait, out
	}
	wait, _ := begin()
	require.Equal(t, Mounting, wait)
	s.deliver(o, len(o.up.queue))
	_, out := begin()
	require.Equal(t, []any{"leader", protocol.OK}, []any{s.c.Overview().Role, protocol.Status(out[0])})
}

// A master that crashes before then would accept the pieces that are not in the filter.
func TestFilterIsDeletedAfterTheDropsAndBeforeTheFirstPut(t *testing.T) {
	s, o := withFullOwner(t, 10)
	s.deliver(o, len(o.up.queue))
	s.apply(s.c.LastChanges())
	x, unknown := o.segments[0], protocol.PieceID{Version: s.c.ledger.NextVersion()}
	x.pieces[unknown] = protocol.Piece{
		PieceID: unknown, Shape: protocol.Shape{Size: 64, Stripe: 64}, Tenant: []byte("t"), Key: simKey(11).Bytes, Offset: 6400, Replicas: 1, Pin: info.NoPin,
	}
	s.superseded[11] = unknown.Version + 1 // as if a master had removed it without a tombstone
	x.disk = true
	s.startMaster()
	open := func() bool { return len(s.c.Owners.disks) > 0 && s.c.Owners.disks[0].open() }
	for name := fmt.Sprintf("filter/%s/0/1", x.id); !open(); {
		_, held := x.pieces[unknown]
		require.True(t, s.records[name] != nil || !held)
		s.step(false)
		require.True(t, s.records[name] == nil || !open())
	}
	require.Equal(t, []Dropped{{Name: "a", ID: x.id, Kept: 10, MountDrops: info.MountDrops{Unknown: 1}}}, s.c.Owners.Dropped())
}

func TestWipeMatchesNoKeyDuringATurn(t *testing.T) {
	const objects = 4 * searchStep
	s, o := withFullOwner(t, objects)
	s.deliver(o, len(o.up.queue))
	w := s.c.NewWipe("t", regexp.MustCompile(`[02468]$`), false)
	for done := false; !done; w.Match() {
		removed, cursor := w.Removed, w.cursor
		_, done = w.Step()
		require.LessOrEqual(t, w.Removed-removed, wipeStep)
		require.True(t, w.cursor == cursor || w.Removed == removed && w.cursor-cursor <= searchStep)
	}
	require.Equal(t, []any{objects / 2, false, true}, []any{w.Removed, s.exists(objects - 2), s.exists(objects - 1)})
}

func TestIdleTenantsAreReleased(t *testing.T) {
	s, o := withFullOwner(t, 10)
	s.deliver(o, len(o.up.queue))
	s.c.Clients.Close(s.client)
	for n := range 100 {
		cl, err := s.c.Clients.Open(fmt.Sprint("job", n), "")
		require.NoError(t, err)
		s.c.Clients.Close(cl)
	}
	s.c.Tick()
	require.Len(t, s.c.Overview().Tenants, 1)
	for n := range time.Duration(2) {
		s.c.Advance(s.now + (n+1)*tenantLinger)
		s.c.Tick()
	}
	require.Len(t, s.c.byName, 1)
	cl, err := s.c.Clients.Open("next", "")
	require.NoError(t, err)
	require.EqualValues(t, 1, cl.tenant.id)
}
