package catalog

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/protocol"
)

// saveNamed stores the blocks from an index on as an engine with its plugin does, which names all
// blocks from the index named on.
func (b *promptBed) saveNamed(blocks []int, named, from int) {
	for rank := range b.ranks {
		for part := range slices.Chunk(b.keys(blocks[named:], rank), protocol.MaxBatch) {
			b.c.NamePrompt(b.ranks[rank], part)
		}
	}
	b.save(blocks[from:], 128)
}

// sglangNamed is sglang with the plugin. The engine's own lookup still omits the prefix.
func (b *promptBed) sglangNamed(blocks []int, cached int) {
	b.format = sglangKey
	for rank := range b.ranks {
		b.exist(rank, b.keys(blocks[cached:], rank))
	}
	b.saveNamed(blocks, 0, cached)
}

// generate stores the last n blocks one by one, as vLLM with its plugin does.
func (b *promptBed) generate(blocks []int, n int) {
	for i := len(blocks) - n; i < len(blocks); i++ {
		b.saveNamed(blocks[:i+1], i-1, i)
	}
}

func (b *promptBed) requireSpread() {
	b.t.Helper()
	for _, s := range b.c.placer.segments {
		require.Less(b.t, s.copies(), int(b.c.counts.objects)*3/10, "one owner draws the chats")
	}
}

func TestNamedBlocksFollowTheirParent(t *testing.T) {
	const added = chatBlocks / 3
	for engine, serve := range map[string]func(b *promptBed, blocks []int){
		"vLLM": func(b *promptBed, blocks []int) {
			b.vllm(blocks[:len(blocks)-added/2])
			b.generate(blocks, added/2)
		},
		"SGLang": func(b *promptBed, blocks []int) {
			cached := min(len(blocks)-added, int(b.c.counts.objects)) // nothing at first
			b.sglangNamed(blocks, cached)
		},
	} {
		t.Run(engine, func(t *testing.T) {
			b := newPromptBed(t, Policy{}, 8, 4000)
			b.converse(func(blocks []int) { serve(b, blocks) }, 1, 2, 3)
			b.together(false, 1)
			b.requireSpread()
		})
	}
}

func TestNamedPromptsDoNotFollowTheirClient(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 40_000)
	for n := range 100 {
		b.sglangNamed(chat(n, 4), 0)
	}
	b.requireSpread()
}

func TestNextTurnMayDropTheAnswer(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 4000)
	b.converse(func(blocks []int) {
		b.vllm(blocks)
		b.generate(append(blocks, -blocks[len(blocks)-1]), 1)
	}, 1, 2, 3)
	b.together(false, 1)
}

func TestLookupsThatForkBeforeAnyPutAreSpread(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 40_000)
	for n := range 100 {
		b.exist(0, b.keys(slices.Concat(systemPrompt, chat(n, 4)), 0, 1))
	}
	for n := range 100 {
		b.save(slices.Concat(systemPrompt, chat(n, 4)), 4)
		require.Len(t, b.holders(chat(n, 4), false), 1)
	}
	b.requireSpread()
}

func TestNamedBlocksFollowAParentThatIsStillWritten(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 4000)
	blocks := chat(0, 20)
	for i := range blocks {
		b.c.NamePrompt(b.ranks[i%2], b.keys(blocks[max(i-1, 0):i+1], 0))
	}
	b.save(blocks, 1)
	require.Len(t, b.holders(blocks, false), 1)
}

func TestLongNamedPromptIsOnePrompt(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 40_000)
	b.sglangNamed(chat(0, protocol.MaxBatch), 0)
	b.now += splitTime
	b.settle()
	b.sglangNamed(chat(0, 2100), protocol.MaxBatch)
	require.Len(t, b.holders(chat(0, 2100), false), 1)
}

func TestNamedPrefixIsUsedButNoHit(t *testing.T) {
	b := newPromptBed(t, Policy{}, 2, 400)
	for turn := range 12 { // the others fill the pool three times
		b.sglangNamed(chat(0, 10+turn), min(turn, 1)*(9+turn))
		for n := range 10 {
			b.sglangNamed(chat(1+10*turn+n, 10), 0)
		}
	}
	require.Zero(t, b.c.counters.ExistsHits)
	require.Zero(t, b.exist(0, b.keys(chat(1, 10), 0, 1)), "nothing was evicted")
	require.Equal(t, 2*21, b.exist(0, b.keys(chat(0, 21), 0, 1)))
}
