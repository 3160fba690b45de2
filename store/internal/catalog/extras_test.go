package catalog

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// auditExtras checks the sums of the extras, that they are beyond the wanted replicas, and that no
// dropped replica outlasts its readers.
func (s *simulation) auditExtras() {
	c := s.c
	var total uint64
	var count int64
	bytes, listed := map[*segment]uint64{}, map[*segment]int{}
	for id := ref(1); id < c.objects.End(); id++ {
		o := c.objects.At(id)
		for _, r := range c.replicasOf(o) {
			if r.state == dropped {
				require.NotZero(s.t, o.flags&lingers)
				require.True(s.t, c.mayReadDropped(id, o), "a dropped replica has outlasted its readers")
			}
			if !r.extra || r.state > live && r.state != dropped {
				continue
			}
			at, length := c.segmentOf(r), space.Round(o.shape().Length(r.index))
			total, bytes[at] = total+length, bytes[at]+length
			if r.state <= live {
				listed[at]++
			}
			if r.state == live {
				require.GreaterOrEqual(s.t, c.ordinary(o.replicas, r.index), int(o.wanted))
				require.False(s.t, o.wanted > 1 && at.state != leaving && c.sharesHost(o, r), "an extra is not alone on its host")
				count++
			}
		}
	}
	for _, at := range c.Owners.mounted {
		require.Equal(s.t, []any{bytes[at], listed[at]}, []any{at.extras.bytes, at.extras.list.len})
	}
	require.Equal(s.t, []any{total, count}, []any{c.spreader.bytes, c.counts.extras})
}

const (
	hotOwners = 4
	hotRoom   = 128 // blocks of each owner, so the budget is 16 blocks
)

// hotBed is a pool with a prompt of four blocks on owner A, and readers that keep their leases.
type hotBed struct {
	*promptBed
	hot   []Key
	holds []uint64
	next  int // the number of the next new block
}

func newHotBed(t *testing.T, policy Policy, options protocol.PutOptions) *hotBed {
	b := &hotBed{promptBed: newPromptBed(t, policy, hotOwners, hotRoom)}
	b.options, b.options.Preferred = options, []string{"A:1"}
	b.hot = b.save(4)
	b.options = protocol.PutOptions{}
	return b
}

func (b *hotBed) newKeys(n int) (keys []Key) {
	for range n {
		keys = append(keys, b.keys([]int{b.next}, 0)...)
		b.next++
	}
	return keys
}

func (b *hotBed) save(n int) []Key {
	keys := b.newKeys(n)
	b.put(0, slices.Clone(keys))
	return keys
}

func (b *hotBed) read(keys []Key, readers int) {
	for range readers {
		b.ids++
		b.c.Lookup(b.client, b.ids, keys, new(codec.Encoder))
		b.holds = append(b.holds, b.ids)
		b.settle()
	}
}

// endReads ends the oldest leases.
func (b *hotBed) endReads(n int) {
	for _, hold := range b.holds[:n] {
		b.c.Clients.end(b.client, hold)
	}
	b.holds = b.holds[n:]
}

// holders returns the sorted names of the owners of each key, which must be the same for all.
func (b *hotBed) holders(keys []Key) (first []string) {
	for i, k := range keys {
		x, _, found := b.c.Stat("t", k.Bytes)
		require.True(b.t, found)
		var names []string
		for _, at := range x.Copies {
			names = append(names, at.Segment)
		}
		slices.Sort(names)
		if i == 0 {
			first = names
		}
		require.Equal(b.t, first, names, "the blocks have not gone together")
	}
	return first
}

// fill takes all free memory. The pool must not evict.
func (b *hotBed) fill() {
	for _, s := range b.c.placer.segments {
		b.options.Preferred = []string{s.Name}
		b.save(int(s.space.FreeBytes() / blockBytes))
	}
	b.options.Preferred = nil
}

// addHost starts an owner on a host of its own.
func (b *hotBed) addHost() {
	b.join(hotRoom, 0)
	b.owners[len(b.owners)-1].host = uint64(len(b.owners))
	b.restart()
}

// wantedHosts returns on how many hosts each key has its wanted replicas.
func (b *hotBed) wantedHosts(keys []Key) (counts []int) {
	for _, k := range keys {
		_, o := b.c.findByName("t", k.Bytes)
		hosts := map[uint64]bool{}
		for _, r := range b.c.replicasOf(o) {
			if r.state == live && !r.extra {
				hosts[b.c.segmentOf(r).owner.host] = true
			}
		}
		counts = append(counts, len(hosts))
	}
	return counts
}

func (b *hotBed) drain(name string) {
	d, err := b.c.NewDrain([]string{name}, DrainOptions{})
	require.NoError(b.t, err)
	for n, done := 0, false; !done; n++ {
		require.Less(b.t, n, 100)
		done, err = d.Step()
		require.NoError(b.t, err)
		b.settle()
	}
}

func (b *hotBed) replicate(k Key, to string) {
	for done := false; !done; b.settle() {
		var err error
		done, err = b.c.Replicate("t", k.Bytes, []string{to}, nil)
		require.NoError(b.t, err)
	}
}

func TestHotPromptSpreadsTogether(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{})
	b.c.SetQuota("t", 4*blockBytes)
	for range 10 { // the ranks of an engine
		b.read(b.hot, 8)
		b.endReads(8)
	}
	require.Len(t, b.holders(b.hot), 1)
	b.read(b.hot, hotReaders)
	for copies := 2; copies <= hotOwners; copies++ {
		b.read(b.hot, getsPerCopy)
		require.Len(t, b.holders(b.hot), copies)
	}
	p := b.c.Overview()
	require.Equal(t, []int64{12, 12 * blockBytes, 4 * blockBytes}, []int64{p.ExtraReplicas, p.ExtraBytes, p.Tenants[0].Used})
	require.Zero(t, p.Counters.Restores+p.Counters.Evictions)
	b.audit()
}

func TestExtrasGoToTheLeastBusyOwner(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{})
	b.options.Preferred = []string{"B:1"} // B and D are on another host than A
	b.read(b.save(4), 2)
	b.read(b.hot, hotReaders+getsPerCopy)
	require.Equal(t, []string{"A:1", "D:1"}, b.holders(b.hot))
}

// A copy from one source would get a share of one crowded link, while each reader gets a share of all.
func TestExtrasAreCopiedFromAllReplicas(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{Replicas: 2})
	b.addHost()
	b.paused = true
	b.read(b.hot, 2*hotReaders+getsPerCopy)
	blocks := map[uint32]int{} // by their first source
	for _, o := range b.owners {
		for _, m := range o.fetches {
			blocks[m.Sources[0].Segment]++
		}
	}
	require.Equal(t, []int{2, 2}, slices.Collect(maps.Values(blocks)))
}

func TestExtrasSurviveLossesAndRestarts(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{Pin: info.HardPin})
	b.read(b.hot, 40)
	b.restart()
	require.EqualValues(t, 12, b.c.counts.extras)
	require.EqualValues(t, 4*blockBytes, b.c.tenants[0].used)
	for left := hotOwners - 1; left > 0; left-- {
		b.kill(0)
		require.Len(t, b.holders(b.hot), left, "a lost extra is not repaired")
		require.EqualValues(t, 4*(left-1), b.c.counts.extras)
		require.EqualValues(t, 4*blockBytes, b.c.tenants[0].used)
		b.audit()
	}
}

func TestExtrasKeepReplicasOnSeveralHosts(t *testing.T) {
	events := map[string]func(b *hotBed, owner int){
		"drain": func(b *hotBed, owner int) { b.drain(b.owners[owner].name) },
		"crash": (*hotBed).kill,
		"restart": func(b *hotBed, owner int) {
			b.owners[1], b.owners[owner] = b.owners[owner], b.owners[1] // the order of their reports
			b.restart()
		},
		"crash with the master": func(b *hotBed, owner int) {
			b.owners = slices.Delete(b.owners, owner, owner+1)
			b.restart()
		},
	}
	for name, event := range events {
		t.Run(name, func(t *testing.T) {
			for owner := range hotOwners {
				for _, thirdHost := range []bool{false, true} {
					b := newHotBed(t, Policy{}, protocol.PutOptions{Replicas: 2, Pin: info.HardPin})
					if thirdHost {
						b.addHost()
					}
					b.read(b.hot, 60)
					b.endReads(60)
					require.True(t, !thirdHost || b.c.counts.extras > 0)
					event(b, owner)
					require.Equal(t, []int{2, 2, 2, 2}, b.wantedHosts(b.hot), "owner %d, third host: %v", owner, thirdHost)
					b.audit()
				}
			}
		})
	}
}

// An owner that was away, or a master of 0.6.0, can leave more replicas than are wanted, with two on one host.
func TestNewMasterKeepsTheReplicasOnMostHosts(t *testing.T) {
	for first := range hotOwners {
		b := newHotBed(t, Policy{}, protocol.PutOptions{Replicas: 2, Pin: info.HardPin})
		maps.Copy(b.owners[2].segments[0].pieces, b.owners[0].segments[0].pieces) // C is on A's host
		b.owners[1], b.owners[2] = b.owners[2], b.owners[1]
		b.owners = append(b.owners[first:], b.owners[:first]...)
		b.restart()
		require.Equal(t, []int{2, 2, 2, 2}, b.wantedHosts(b.hot))
		require.Len(t, b.holders(b.hot), 2)
		b.audit()
	}
}

func TestRequestedCopyDropsTheExtrasThatShareAHost(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{Pin: info.HardPin})
	b.read(b.hot, 40)
	b.replicate(b.hot[0], "B:1")
	require.Equal(t, []string{"A:1", "B:1"}, b.holders(b.hot[:1]))
	b.audit()
}

func TestRequestedCopyIsNoExtra(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{})
	b.replicate(b.hot[0], "B:1")
	b.restart()
	require.Len(t, b.holders(b.hot[:1]), 2)
	require.Zero(t, b.c.counts.extras)
}

func TestBudgetPassesToHotterObjects(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{})
	b.options.Preferred = []string{"A:1"}
	second := b.save(8)
	b.read(b.hot, 40)
	b.read(second, 40)
	require.EqualValues(t, 16, b.c.counts.extras)
	require.Len(t, b.holders(b.hot), hotOwners)

	b.endReads(40)
	b.now += spreadPeriod
	b.read(second, 40)
	require.Len(t, b.holders(b.hot), 1)
	require.LessOrEqual(t, b.c.counts.extras, int64(16))
	require.Greater(t, b.c.counts.extras, int64(12))
	b.audit()
}

func TestFullCacheEvictsNothingForExtras(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{Pin: info.SoftPin, PinTime: time.Hour})
	for range hotOwners * hotRoom {
		b.save(2)
	}
	objects := b.c.counts.objects
	b.now += barTime
	b.read(b.hot, 40)
	require.Positive(t, b.c.counts.extras)
	require.Equal(t, objects, b.c.counts.objects)
}

// The object is never without readers here, and the pool cannot evict.
func TestExtrasYieldToAPutWhenTheirLeasesEnd(t *testing.T) {
	b := newHotBed(t, Policy{NoEviction: true}, protocol.PutOptions{})
	b.read(b.hot, 40)
	b.fill()
	keys := b.newKeys(12)
	begin := func() Wait {
		wait, _ := b.c.Begin(b.ranks[0], &Put{Hold: 1, Keys: keys, Urgency: Demand}, new(codec.Encoder))
		b.settle()
		return wait
	}
	require.Equal(t, Evicting, begin())
	require.Len(t, b.holders(b.hot), 1, "the extras are still handed out")
	b.read(b.hot, 40)
	b.endReads(39)
	require.Equal(t, Stuck, begin(), "memory was given out under a lease")
	b.endReads(1)
	b.put(0, keys)
	require.EqualValues(t, hotOwners*hotRoom, b.c.counts.objects)
	b.audit()
}

func TestExtrasYieldToRepairs(t *testing.T) {
	b := newHotBed(t, Policy{NoEviction: true}, protocol.PutOptions{})
	b.options = protocol.PutOptions{Replicas: 2, Pin: info.HardPin, Preferred: []string{"A:1", "B:1"}}
	pinned := b.save(4)
	b.options = protocol.PutOptions{}
	b.read(b.hot, 40)
	b.endReads(40)
	b.fill()
	b.kill(1)
	require.Len(t, b.holders(pinned), 2)
	b.audit()
}

func TestExtrasYieldToDrains(t *testing.T) {
	b := newHotBed(t, Policy{NoEviction: true}, protocol.PutOptions{})
	b.read(b.hot, 40)
	b.fill()
	b.join(8, 0)
	b.options.Preferred = []string{"E:1"}
	moved := b.save(8)
	d, err := b.c.NewDrain([]string{"E:1"}, DrainOptions{})
	require.NoError(t, err)
	for n, done := 0, false; !done; n++ {
		require.Less(t, n, 100)
		done, err = d.Step()
		require.NoError(t, err)
		b.settle()
		if n == 3 {
			b.endReads(40)
		}
	}
	require.Equal(t, len(moved), d.Moved)
	require.Zero(t, d.Evicted)
	b.audit()
}

func TestExtraOfADrainingObjectDoesNotYield(t *testing.T) {
	b := newHotBed(t, Policy{NoEviction: true}, protocol.PutOptions{})
	b.read(b.hot, hotReaders+getsPerCopy)
	b.fill()
	_, err := b.c.NewDrain([]string{"A:1"}, DrainOptions{})
	require.NoError(t, err)
	b.c.Begin(b.ranks[0], &Put{Hold: 1, Keys: b.newKeys(1), Urgency: Demand}, new(codec.Encoder))
	require.Len(t, b.holders(b.hot), 2)
}

func TestCrowdedGetAllocatesNothing(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{})
	b.read(b.hot, 40)
	var out codec.Encoder
	require.Zero(t, testing.AllocsPerRun(100, func() {
		out = out[:0]
		b.c.Lookup(b.client, 0, b.hot, &out)
	}))
}
