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

func TestRequestedCopyIsNoExtra(t *testing.T) {
	b := newHotBed(t, Policy{}, protocol.PutOptions{})
	for done := false; !done; b.settle() {
		var err error
		done, err = b.c.Replicate("t", b.hot[0].Bytes, []string{"B:1"}, nil)
		require.NoError(t, err)
	}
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
