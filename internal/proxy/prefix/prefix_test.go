package prefix

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func tokens(from, n int) []int32 {
	t := make([]int32, n)
	for i := range t {
		t[i] = int32(from + i)
	}
	return t
}

func keys(t []int32) []Key { return Hash(Root("", ""), t, nil).Keys }

// stored returns the event for the engine's blocks from first to end. Block i has the hash 100+i.
func stored(prompt []int32, size, first, end int) *Event {
	e := &Event{Kind: Stored, Medium: Device, BlockSize: size, Tokens: prompt[first*size : end*size], HasParent: first > 0, Parent: uint64(99 + first)}
	for i := first; i < end; i++ {
		e.Hashes = append(e.Hashes, uint64(100+i))
	}
	return e
}

func fed() *Index {
	x := NewIndex(100)
	x.Reset(true)
	return x
}

func held(x *Index, k []Key) int {
	n, _ := x.Match(100, k)
	return n
}

func TestEveryTokenChangesTheKeysAfterIt(t *testing.T) {
	want := keys(tokens(0, 3*Block))
	for i := range 3 * Block {
		other := tokens(0, 3*Block)
		other[i]++
		for b, k := range keys(other) {
			require.Equal(t, b < i/Block, k == want[b], "token %d, block %d", i, b)
		}
	}
	require.NotEqual(t, Root("a", ""), Root("", "a"))
}

func TestEventsOfAnyBlockSize(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		size, blocks := rapid.IntRange(1, 70).Draw(t, "size"), rapid.IntRange(2, 40).Draw(t, "blocks")
		cut, prompt, x := rapid.IntRange(1, blocks-1).Draw(t, "cut"), tokens(7, size*blocks), fed()
		for range 2 { // vLLM repeats the events of blocks that were hit
			require.True(t, x.Apply(stored(prompt, size, 0, cut)))
			require.True(t, x.Apply(stored(prompt, size, cut, blocks)))
		}
		require.Equal(t, size*blocks/Block, held(x, keys(prompt)))
		x.Apply(&Event{Kind: Removed, Medium: Device, Hashes: stored(prompt, size, cut, blocks).Hashes})
		require.Equal(t, size*cut/Block, held(x, keys(prompt)))
		x.Apply(&Event{Kind: Cleared})
		require.Zero(t, x.Len())
	})
}

func TestBlockStaysWhileAnyTierHasIt(t *testing.T) {
	x, prompt, block := fed(), tokens(0, Block), []uint64{100}
	x.Apply(stored(prompt, Block, 0, 1))
	require.True(t, x.Apply(&Event{Kind: Stored, Medium: Host, Hashes: block}))
	x.Apply(&Event{Kind: Removed, Medium: Device, Hashes: block})
	require.Equal(t, 1, held(x, keys(prompt)))
	x.Apply(&Event{Kind: Removed, Medium: Host, Hashes: block})
	require.Zero(t, held(x, keys(prompt)))
}

func TestUnknownParentsAndScopesAreFoundInRoutedPrompts(t *testing.T) {
	x, prompt := fed(), tokens(0, 8*Block)
	require.False(t, x.Apply(stored(prompt, 32, 2, 4)))
	x.Computed(0, x.Route(Hash(Root("", ""), prompt, nil)))
	require.True(t, x.Apply(stored(prompt, 32, 2, 4)))
	require.Equal(t, 8, held(x, keys(prompt)))

	x, salted, e := fed(), Hash(Root("", "salt"), prompt, nil), stored(prompt, 32, 0, 4)
	x.Computed(0, x.Route(salted))
	e.Scoped = true
	require.True(t, x.Apply(e))
	require.Equal(t, 8, held(x, salted.Keys))
	require.Zero(t, held(x, keys(prompt)))
}

func TestRoutedPrompts(t *testing.T) {
	p := Hash(Root("", ""), tokens(0, 4*Block), nil)
	match := func(x *Index, now float64) [2]int {
		held, expected := x.Match(now, p.Keys)
		return [2]int{held, expected}
	}
	x := NewIndex(3)
	r := x.Route(p)
	require.Equal(t, [2]int{0, 4}, match(x, 0))
	x.Abandoned(r)
	require.Equal(t, [2]int{0, 0}, match(x, 0))
	x.Computed(0, x.Route(p))
	require.Equal(t, [2]int{3, 3}, match(x, 1000), "the cache holds three blocks")

	x = fed()
	x.Computed(0, x.Route(p))
	require.Equal(t, [2]int{0, 4}, match(x, 1))
	require.Equal(t, [2]int{4, 4}, match(x, eventDelay), "no event has confirmed it, so it is assumed")
	require.Positive(t, x.Unconfirmed(eventDelay))
}

func TestEventsOverruleTheRoutingHistory(t *testing.T) {
	const size = 4 * Block
	prompt := tokens(0, 2*size+3*Block)
	for _, late := range []bool{false, true} {
		x, e := fed(), stored(prompt, size, 0, 2)
		x.Computed(0, x.Route(Hash(Root("", ""), prompt, nil)))
		if late {
			x.blockSize = size
			require.Positive(t, x.Unconfirmed(eventDelay))
		}
		x.Apply(e)
		require.Zero(t, x.Unconfirmed(eventDelay), "an incomplete block needs no event")
		x.Apply(&Event{Kind: Removed, Medium: Device, Hashes: e.Hashes})
		require.Zero(t, held(x, keys(prompt)))
	}

	x, e := fed(), stored(prompt[:2*size], size, 0, 2)
	x.Computed(0, x.Route(Hash(Root("", ""), prompt[:2*size], nil)))
	x.Apply(e)
	x.Apply(&Event{Kind: Removed, Medium: Device, Hashes: e.Hashes})
	require.Zero(t, held(x, keys(prompt)), "it was confirmed, and evicted at once")
}

func TestLRURemove(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const capacity = 4
		cache, list := NewLRU(capacity), []Key{}
		for _, step := range rapid.SliceOf(rapid.IntRange(-6, 6)).Draw(t, "steps") {
			k := Key(max(step, -step))
			list = slices.DeleteFunc(list, func(other Key) bool { return other == k })
			if step < 0 {
				cache.Remove(k)
			} else {
				cache.Use([]Key{k})
				list = slices.Insert(list, 0, k)[:min(len(list)+1, capacity)]
			}
			for k := range Key(7) {
				require.Equal(t, slices.Contains(list, k), cache.has(k))
			}
		}
	})
}

func TestLRUAgainstAList(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		capacity := rapid.IntRange(0, 12).Draw(t, "capacity")
		cache, list := NewLRU(capacity), []Key{}
		for _, path := range rapid.SliceOf(rapid.SliceOfN(rapid.IntRange(1, 2), 0, 8)).Draw(t, "prompts") {
			var prompt []Key
			want, k := 0, Key(0)
			for _, step := range path {
				k = 3*k + Key(step)
				prompt = append(prompt, k)
				if slices.Contains(list, k) {
					want++
				}
			}
			require.Equal(t, want, cache.Match(prompt))
			cache.Use(prompt)
			list = slices.Concat(prompt, slices.DeleteFunc(list, func(k Key) bool { return slices.Contains(prompt, k) }))
			list = list[:min(len(list), capacity)]
			require.Equal(t, len(list), cache.Len())
		}
	})
}

func TestLookupAllocatesNothing(t *testing.T) {
	x, prompt := fed(), tokens(0, 64*Block)
	x.Apply(stored(prompt, Block, 0, 64))
	buffer := keys(prompt)
	require.Zero(t, testing.AllocsPerRun(10, func() { x.Match(0, Hash(Root("", ""), prompt, buffer).Keys) }))
}
