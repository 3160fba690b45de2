package catalog

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

// current returns the object of a lease, or nil if that is no longer the value of its key.
func (s *simulation) current(lease simPut) *object {
	k := simKey(lease.key)
	if _, o := s.c.find(0, &k); o != nil && o.version == lease.layout.Version {
		return o
	}
	return nil
}

// lost reports whether the object of a lease has been removed or lost. If a lost one returns with its owner, it
// is a new object, which has no lease.
func (s *simulation) lost(lease simPut) bool {
	return s.current(lease) != s.c.objects.At(s.client.holds[lease.hold].objects[0])
}

// keepLeased runs a call that may evict. Unless a segment leaves, all leased objects must stay.
func (s *simulation) keepLeased(call func()) {
	before := slices.DeleteFunc(slices.Clone(s.leases), s.lost)
	leaving, mounted := len(s.c.Owners.leaving), len(s.c.Owners.mounted)
	call()
	if leaving > 0 || len(s.c.Owners.mounted) != mounted {
		return
	}
	for _, lease := range before {
		require.NotNil(s.t, s.current(lease), "key %d was evicted while it was leased", lease.key)
	}
}

// auditSpace checks that nobody has been given memory that a client may still read or write.
func (s *simulation) auditSpace() {
	s.zombies = slices.DeleteFunc(s.zombies, func(put simPut) bool {
		return !slices.ContainsFunc(put.layout.Locations, s.accessible)
	})
	for _, put := range s.zombies {
		require.False(s.t, s.reused(put), "the space of an abandoned put was given out before its fence")
	}
	for _, lease := range s.leases {
		require.False(s.t, s.reused(lease), "the space of a leased object was given out")
	}
}

// accessible reports whether a location is in memory whose owner still accepts its access key.
func (s *simulation) accessible(at protocol.Location) bool {
	mounted := s.c.Owners.find(at.Segment)
	if mounted == nil || mounted.Disk {
		return false
	}
	return slices.ContainsFunc(s.owners, func(o *simOwner) bool {
		x := o.find(mounted.ID)
		return x != nil && x.key == at.Key
	})
}

// reused reports whether a put or a copy is writing to the accessible memory of a layout.
func (s *simulation) reused(held simPut) bool {
	c := s.c
	for _, at := range held.layout.Locations {
		if !s.accessible(at) {
			continue
		}
		end := at.Offset + held.layout.Length(at.Index)
		for rid := ref(1); rid < c.replicas.End(); rid++ {
			r := c.replicas.At(rid)
			written := r.state == reserved || r.state == filling
			if !written || r.segment != at.Segment {
				continue
			}
			if r.offset() < end && at.Offset < r.offset()+c.objects.At(r.object).shape().Length(r.index) {
				return true
			}
		}
	}
	return false
}

// oneOwner returns a simulation without faults, whose only segment has mounted.
func oneOwner(t *testing.T) *simulation {
	s := &simulation{t: t, random: rand.New(rand.NewPCG(1, 0)), records: map[string][]byte{}, policy: Policy{
		ClientTTL: time.Hour, LeaseTime: time.Second, HighWatermark: 1, EvictionRatio: 0.1, MaxObjects: simKeys,
	}}
	s.owners = []*simOwner{{name: "a", segments: []*simSegment{s.newSegment(false, simMemory/2)}}}
	s.purgeStep = scanStep
	s.startMaster()
	t.Cleanup(s.c.Close)
	s.settle()
	return s
}

// settle lets the owners and the journal catch up.
func (s *simulation) settle() {
	for range 1000 {
		s.step(false)
	}
}

// beginLarge begins a put that needs most of oneOwner's memory, and reports whether it got that.
func (s *simulation) beginLarge(n int) (put simPut, ok bool) {
	k := simKey(n)
	k.Size = simMemory / 3
	s.ids++
	var out codec.Encoder
	wait, _ := s.c.Begin(s.client, &Put{Hold: s.ids, Keys: []Key{k}, Urgency: Desperate}, &out)
	if wait != NoWait || out[0] != uint8(protocol.OK) {
		return put, false
	}
	put.hold, put.key = s.ids, n
	put.layout.Decode(&codec.Decoder{Rest: out[1:]}, nil)
	return put, true
}

func TestAbandonedSpaceWaitsForItsFence(t *testing.T) {
	s := oneOwner(t)
	abandoned, ok := s.beginLarge(0)
	require.True(t, ok)
	s.c.Commit(s.client, abandoned.hold, &Ending{Action: protocol.Abandon})
	_, ok = s.beginLarge(1)
	require.False(t, ok, "the space was given out while its writer could still write")
	s.settle()
	_, ok = s.beginLarge(1)
	require.True(t, ok)
	require.False(t, s.accessible(abandoned.layout.Locations[0]))
}

func TestLeasedObjectIsNotEvicted(t *testing.T) {
	s := oneOwner(t)
	put, ok := s.beginLarge(0)
	require.True(t, ok)
	checksums := make([]uint32, put.layout.Stripes())
	s.c.Commit(s.client, put.hold, &Ending{Action: protocol.Publish, Checksums: checksums})
	s.lookup(0)
	lease := s.leases[0]
	_, ok = s.beginLarge(1)
	require.False(t, ok)
	require.NotNil(t, s.current(lease), "it was evicted while it was read")

	s.c.Clients.end(s.client, lease.hold)
	s.leases = nil
	s.beginLarge(1)
	require.Nil(t, s.current(lease), "only the lease was to keep it")
}

func TestDrainEvictsNoLeasedObject(t *testing.T) {
	s := newDrainBed(t, 100, 0)
	s.lookup(2)
	s.pause(time.Millisecond)
	for n := 1; n < 100; n += 2 { // everything in the target is used later
		s.c.NamePrompt(s.client, []Key{simKey(n)})
	}
	d, err := s.c.NewDrain([]string{"a"}, DrainOptions{})
	require.NoError(t, err)
	s.run(d)
	require.NotNil(t, s.current(s.leases[0]))
	s.audit()
}
