package catalog

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

const drainedBytes = 4 << 10

// drainBed is a calm pool whose owners a and b have the even and the odd keys. Those were put in order, and key 0 is hard-pinned.
type drainBed struct{ *simulation }

func newDrainBed(t *testing.T, keys int, roomInB uint64) drainBed {
	s := drainBed{&simulation{t: t, random: rand.New(rand.NewPCG(1, 0)), records: map[string][]byte{}, calm: true, purgeStep: scanStep, policy: Policy{
		ClientTTL: time.Hour, SoftPinTime: time.Hour, HighWatermark: 1, EvictionRatio: 1e-9, MaxObjects: MaxObjects,
	}}}
	s.owners = []*simOwner{
		{name: "a", segments: []*simSegment{s.newSegment(false, uint64(keys)/4*drainedBytes), s.newSegment(false, uint64(keys)/4*drainedBytes)}},
		{name: "b", segments: []*simSegment{s.newSegment(false, (uint64(keys)/2+roomInB)*drainedBytes)}},
	}
	s.startMaster()
	t.Cleanup(s.c.Close)
	s.c.SetQuota("t", 0)
	for s.c.placer.capacity < (uint64(keys)+roomInB)*drainedBytes {
		s.step(false)
	}
	for n := range keys {
		k := simKey(n)
		k.Size = drainedBytes
		p := Put{Hold: 1, Keys: []Key{k}, Urgency: Demand, Options: protocol.PutOptions{Preferred: []string{s.owners[n%2].name}}}
		if n == 0 {
			p.Options.Pin = info.HardPin
		}
		s.c.Begin(s.client, &p, new(codec.Encoder))
		s.c.Commit(s.client, 1, &Ending{Checksums: []uint32{0}})
		s.c.evictor.demanded = false
		s.pause(time.Microsecond)
	}
	require.EqualValues(t, keys, s.c.counts.objects)
	return s
}

func (s drainBed) pause(d time.Duration) {
	s.now += d
	s.c.Advance(s.now)
}

// deliver has an owner carry out all commands, and reports the keys that it has fetched.
func (s drainBed) deliver(o *simOwner) (fetched []string) {
	s.c.Flush(nil)
	for len(o.down.queue) > 0 {
		s.command(o)
	}
	for len(o.fetches) > 0 {
		fetched = append(fetched, string(o.fetches[0].Piece.Key))
		s.endFetch(o, 0)
	}
	for len(o.up.queue) > 0 {
		m := o.up.next()
		require.NoError(s.t, s.c.Owners.Handle(o.owner, &m))
	}
	return fetched
}

func (s drainBed) run(d *Drain) (fetched []string) {
	for n := 0; ; n++ {
		require.Less(s.t, n, 10_000)
		done, err := d.Step()
		require.NoError(s.t, err)
		if done {
			return fetched
		}
		s.deliver(s.owners[0])
		fetched = append(fetched, s.deliver(s.owners[1])...)
	}
}

// keysOf returns those of a list, from the most recently used.
func (s drainBed) keysOf(l *list, which int) (keys []string) {
	for rid := l.head; rid != 0; rid = s.c.after(l, which, rid) {
		keys = append(keys, string(s.c.key(s.c.evictor.objectOf(rid))))
	}
	return keys
}

func keysDown(from, to, step int) (keys []string) {
	for n := from; n >= to; n -= step {
		keys = append(keys, string(simKey(n).Bytes))
	}
	return keys
}

func TestDrainMovesHotObjectsFirstAndKeepsTheirAge(t *testing.T) {
	s := newDrainBed(t, 1000, 600)
	s.c.Exist(s.client, []Key{simKey(2)}, false, new(codec.Encoder))
	d, err := s.c.NewDrain([]string{"a"}, DrainOptions{})
	require.NoError(t, err)
	require.Equal(t, slices.Concat([]string{"key-0", "key-2"}, keysDown(998, 4, 2)), s.run(d))
	want := slices.Concat([]string{"key-2"}, keysDown(999, 3, 1), []string{"key-1"})
	require.Equal(t, want, s.keysOf(&s.c.Owners.byID[s.owners[1].segments[0].id].lists[unpinned], bySegment))
	require.Equal(t, want, s.keysOf(&s.c.tenants[0].lists[unpinned], byTenant))
	require.Zero(t, d.Evicted)
	s.audit()
}

func TestDrainWaitsAndThenEvictsTheOldest(t *testing.T) {
	s := newDrainBed(t, 100, 0)
	d, err := s.c.NewDrain([]string{"a"}, DrainOptions{SpaceWait: time.Second})
	require.NoError(t, err)
	done, err := d.Step()
	require.False(t, done || err != nil)
	require.EqualValues(t, 100, s.c.counts.objects)
	require.ErrorIs(t, d.Unfinished(), protocol.ErrNoSpace)

	s.pause(time.Second)
	s.run(d)
	require.Equal(t, keysDown(99, 51, 1), s.keysOf(&s.c.tenants[0].lists[unpinned], byTenant))
	require.EqualValues(t, 1, s.c.counts.hard)
	require.Equal(t, "50 objects (200 KiB)", d.Evictions())
	s.audit()
}

func TestDrainSucceedsOnlyWhenTheOwnerKnows(t *testing.T) {
	s := newDrainBed(t, 4, 4)
	d, err := s.c.NewDrain([]string{"a"}, DrainOptions{})
	require.NoError(t, err)
	for done := false; d.marks == nil; require.False(t, done) {
		s.deliver(s.owners[1])
		done, _ = d.Step()
	}
	s.c.Owners.Detach(s.owners[0].owner)
	_, err = d.Step()
	require.ErrorIs(t, err, protocol.ErrNoSegment)
}
