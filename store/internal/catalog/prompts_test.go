package catalog

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	blockBytes  = 4 << 10
	blockOnDisk = blockBytes + 512
	vllmKey     = "model@tp_rank:%[2]d@%[1]x"
	sglangKey   = "%[1]x_%[2]d_k"
)

// promptBed is a calm pool whose owners answer at once, with an engine of two ranks.
type promptBed struct {
	*simulation
	ranks   [2]*Client
	format  string
	options protocol.PutOptions
	paused  bool // no fetch ends
}

// newPromptBed starts owners with memory for so many keys each. The first ones also have the given disks.
func newPromptBed(t *testing.T, policy Policy, owners int, memory uint64, disks ...uint64) *promptBed {
	policy.ClientTTL, policy.MaxObjects, policy.PromoteAfter = time.Hour, MaxObjects, 2
	policy.HighWatermark, policy.EvictionRatio = 0.95, 0.02
	b := &promptBed{format: vllmKey, simulation: &simulation{
		t: t, random: rand.New(rand.NewPCG(1, 0)), records: map[string][]byte{}, calm: true,
		purgeStep: scanStep, policy: policy,
	}}
	b.restart()
	t.Cleanup(func() { b.c.Close() })
	for _, disk := range append(disks, make([]uint64, owners)...)[:owners] {
		b.join(memory, disk)
	}
	return b
}

func (b *promptBed) restart() {
	b.startMaster()
	b.c.SetQuota("t", 0)
	for rank := range b.ranks {
		b.ranks[rank], _ = b.c.Clients.Open("t", "engine")
	}
	for _, o := range b.owners {
		b.connect(o)
	}
	b.settle()
}

func (b *promptBed) join(memory, disk uint64) {
	o := &simOwner{name: fmt.Sprintf("%c:1", 'A'+len(b.owners))}
	o.segments = []*simSegment{b.newSegment(false, memory*blockBytes)}
	if disk > 0 {
		o.segments = append(o.segments, b.newSegment(true, disk*blockOnDisk))
	}
	b.owners = append(b.owners, o)
	b.connect(o)
	b.settle()
}

func (b *promptBed) kill(i int) {
	b.c.Owners.Dead([]byte(b.owners[i].name))
	b.owners = slices.Delete(b.owners, i, i+1)
	b.settle()
}

// settle delivers messages until there are none.
func (b *promptBed) settle() {
	for busy := true; busy; {
		b.now += time.Microsecond
		if b.c.Owners.Recovering() {
			b.now += time.Millisecond
		}
		b.c.Advance(b.now)
		busy = b.c.Tick() && !b.paused || b.c.Rounds.Due() || b.phase != 0 || b.changes != nil
		b.stepRound()
		b.c.Flush(nil)
		for _, o := range b.owners {
			busy = busy || len(o.down.queue)+len(o.up.queue) > 0
			b.answerAll(o)
		}
	}
}

func (b *promptBed) answerAll(o *simOwner) {
	for len(o.down.queue) > 0 {
		op := protocol.Op(o.down.queue[0][0])
		if op != protocol.Add && (op != protocol.Fetch || b.paused) {
			b.command(o)
			continue
		}
		m := o.down.next() // without the simulation's slow search for overlaps
		o.find(m.Segment).pieces[m.Piece.PieceID] = m.Piece
		if op == protocol.Fetch {
			m.Op = protocol.Fetched
			o.up.Send(&m)
		}
	}
	for len(o.up.queue) > 0 {
		m := o.up.next()
		require.NoError(b.t, b.c.Owners.Handle(o.owner, &m))
	}
}

func (b *promptBed) keys(blocks []int, ranks ...int) (keys []Key) {
	for _, block := range blocks {
		digest := sha256.Sum256(fmt.Append(nil, block))
		for _, rank := range ranks {
			key := fmt.Appendf(nil, b.format, digest[:], rank)
			keys = append(keys, Key{Bytes: key, Hash: ledger.KeyHash(b.client.tenant.hash, key), Size: blockBytes})
		}
	}
	return keys
}

// exist returns the usable hits of a lookup.
func (b *promptBed) exist(rank int, keys []Key) int {
	before := b.c.counters.UsableHits
	for part := range slices.Chunk(keys, protocol.MaxBatch) {
		b.c.Exist(b.ranks[rank], part, false, new(codec.Encoder))
	}
	return int(b.c.counters.UsableHits - before)
}

func (b *promptBed) put(rank int, keys []Key) {
	for attempt := 0; len(keys) > 0; attempt++ {
		require.Less(b.t, attempt, 1000, "a put finds no room")
		p := Put{Hold: 1, Keys: keys[:min(len(keys), protocol.MaxBatch)], Urgency: Demand, Options: b.options}
		b.c.Begin(b.ranks[rank], &p, new(codec.Encoder))
		for i := range p.Keys {
			b.c.Commit(b.ranks[rank], 1, &Ending{Position: uint32(i), Checksums: []uint32{0}})
		}
		keys = slices.DeleteFunc(keys, func(k Key) bool { id, _ := b.c.find(0, &k); return id != 0 })
		b.settle()
	}
}

// save stores blocks as both engines do: in steps, in which each rank looks its keys up and puts them.
func (b *promptBed) save(blocks []int, step int) {
	for part := range slices.Chunk(blocks, step) {
		for rank := range b.ranks {
			keys := b.keys(part, rank)
			b.exist(rank, keys)
			b.put(rank, keys)
		}
	}
}

// vllm serves a request with a chunked prefill, and returns its usable blocks.
func (b *promptBed) vllm(blocks []int) int {
	keys := b.keys(blocks, 0, 1)
	hits := b.exist(0, keys) / 2
	b.c.Lookup(b.ranks[0], 1, keys[:2*hits], new(codec.Encoder))
	b.c.Clients.end(b.ranks[0], 1)
	b.save(blocks[hits:], 8)
	return hits
}

// sglang serves a request of which it has cached some blocks itself. Each rank names only its own keys.
func (b *promptBed) sglang(blocks []int, cached int) {
	b.format = sglangKey
	hits := min(b.exist(0, b.keys(blocks[cached:], 0)), b.exist(1, b.keys(blocks[cached:], 1)))
	b.save(blocks[cached+hits:], 8)
}

// chat returns so many blocks of a conversation, without the system prompt.
func chat(n, blocks int) (ids []int) {
	for i := range blocks {
		ids = append(ids, (n+1)<<20+i)
	}
	return ids
}

var systemPrompt = []int{1, 2, 3}

// holders returns the segments of one tier that have some of the blocks.
func (b *promptBed) holders(blocks []int, disk bool) (found []*segment) {
	for _, k := range b.keys(blocks, 0, 1) {
		_, o := b.c.find(0, &k)
		require.NotNil(b.t, o)
		for _, r := range b.c.replicasOf(o) {
			if s := b.c.segmentOf(r); s.Disk == disk && !slices.Contains(found, s) {
				found = append(found, s)
			}
		}
	}
	return found
}

const chats, chatBlocks = 40, 30

// converse serves the given turns, from 1 to 3, of all chats.
func (b *promptBed) converse(serve func(blocks []int), turns ...int) {
	for _, turn := range turns {
		for n := range chats {
			serve(slices.Concat(systemPrompt, chat(n, turn*chatBlocks/3)))
		}
	}
}

// together requires that nine in ten chats have one segment for each replica.
func (b *promptBed) together(disk bool, replicas int) {
	b.t.Helper()
	whole := 0
	for n := range chats {
		if len(b.holders(chat(n, chatBlocks), disk)) == replicas {
			whole++
		}
	}
	require.GreaterOrEqual(b.t, whole, chats*9/10)
}

func (b *promptBed) drain(i int) {
	d, err := b.c.NewDrain([]string{b.owners[i].name}, DrainOptions{})
	for done := false; !done && err == nil; b.settle() {
		done, err = d.Step()
	}
	require.NoError(b.t, err)
}

func TestPromptsStayTogether(t *testing.T) {
	for _, engine := range []string{"vLLM", "SGLang"} {
		for replicas := 1; replicas <= 2; replicas++ {
			t.Run(fmt.Sprint(engine, replicas), func(t *testing.T) {
				b := newPromptBed(t, Policy{}, 6, 4000, 8000, 8000, 8000, 8000)
				b.options.Replicas = uint8(replicas)
				serve := func(blocks []int) { b.vllm(blocks) }
				if engine == "SGLang" {
					b.format = sglangKey
					serve = func(blocks []int) {
						for rank := range b.ranks { // each turn comes to another instance
							b.ranks[rank], _ = b.c.Clients.Open("t", "engine")
						}
						b.sglang(blocks, 0)
					}
				}
				b.converse(serve, 1, 2, 3)
				for _, s := range b.c.placer.segments {
					require.Less(t, s.copies(), replicas*int(b.c.counts.objects)/3, "one owner draws all chats")
				}
				for _, event := range []func(int){func(int) {}, b.drain, func(int) { b.kill(5) }}[:1+replicas] {
					event(0)
					b.together(false, replicas)
					b.together(true, 1)
				}
				for n := 0; n < chats && replicas == 2; n++ {
					pair := b.holders(chat(n, 1), false)
					require.NotEqual(t, pair[0].owner.host, pair[1].owner.host)
				}
			})
		}
	}
}

func TestPromptsOutlastTheMaster(t *testing.T) {
	b := newPromptBed(t, Policy{}, 4, 4000)
	b.converse(func(blocks []int) { b.vllm(blocks) }, 1)
	b.restart()
	b.converse(func(blocks []int) { b.vllm(blocks) }, 2, 3)
	b.together(false, 1)
	b.restart()
	b.drain(0)
	b.together(false, 1)
}

func TestBlocksWithoutAPrefixFollowTheirClient(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 1000)
	for turn := range 3 {
		b.sglang(chat(0, 20*(turn+1)), 20*turn)
	}
	require.Len(t, b.holders(chat(0, 60), false), 1)
	b.format = vllmKey
	b.save(chat(1, 20), 1)
	require.Len(t, b.holders(chat(1, 20), false), 1)
	b.sglang(chat(2, 1000), 0)
	for _, s := range b.c.placer.segments {
		require.LessOrEqual(t, s.copies(), int(b.c.counts.objects)/8+1000/4+10, "its share has no bound")
	}
}

func TestLongCallsAreOneBatch(t *testing.T) {
	b := newPromptBed(t, Policy{}, 8, 40_000)
	b.put(0, b.keys(chat(0, 1100), 0, 1))
	require.Equal(t, 1100, b.vllm(chat(0, 1700)))
	require.Len(t, b.holders(chat(0, 1700), false), 1)
	require.Equal(t, 10, b.exist(0, b.keys(slices.Insert(chat(0, 1700), 5, 0), 0, 1)))
}

func TestBatchSpillsOver(t *testing.T) {
	b := newPromptBed(t, Policy{NoEviction: true}, 4, 100)
	b.put(0, b.keys(chat(0, 200), 0, 1))
	require.EqualValues(t, 400, b.c.counts.objects)
}

func TestLargeObjectsAreSpread(t *testing.T) {
	b := newPromptBed(t, Policy{}, 4, 1<<20)
	keys := b.keys(chat(0, 1), 0, 1)
	keys[0].Size = 12 * protocol.MaxStripe
	b.c.Begin(b.client, &Put{Hold: 1, Keys: keys}, new(codec.Encoder))
	for _, s := range b.c.placer.segments {
		require.Less(t, s.incoming, 10)
	}
}

func TestOtherStrategies(t *testing.T) {
	b := newPromptBed(t, Policy{RandomPlacement: true}, 4, 1000)
	b.vllm(chat(0, 30))
	require.Len(t, b.holders(chat(0, 30), false), 4)

	b = newPromptBed(t, Policy{PreferLocal: true}, 4, 1000) // A and C are on machine 1
	for n, c := range []struct{ writer, owners string }{{"A:1", "A"}, {"C:2", "C"}, {"B:2", "B"}, {"x", "[AC]"}} {
		b.ranks[0], _ = b.c.Clients.Open("t", c.writer)
		b.ranks[0].SetHost(1)
		for _, block := range chat(n, 20) {
			b.put(0, b.keys([]int{block}, 0, 1))
		}
		for _, s := range b.holders(chat(n, 20), false) {
			require.Regexp(t, c.owners, s.Name, c.writer)
		}
	}
}

func TestSmallDiskDoesNotLowerTheHits(t *testing.T) {
	kept := func(small uint64) (blocks int) {
		b := newPromptBed(t, Policy{}, 4, 64, 800, 800, 800, small)
		for n := range 200 {
			b.vllm(chat(n, 12))
		}
		for n := range 200 {
			blocks += b.exist(0, b.keys(chat(n, 12), 0, 1)) / 2
		}
		return blocks
	}
	without := kept(0)
	for _, small := range []uint64{8, 100, 300} {
		require.GreaterOrEqual(t, kept(small), without, "with a disk for %d keys", small)
	}
}

func TestNewDiskGetsItsShare(t *testing.T) {
	b := newPromptBed(t, Policy{}, 3, 64, 800, 800, 800)
	for n := range 250 {
		if n == 200 {
			b.join(64, 800)
		}
		b.vllm(chat(n, 8))
	}
	require.InDelta(t, 200, b.c.Owners.disks[3].copies(), 100)
}

func TestBusyDiskHoldsUpNoOther(t *testing.T) {
	b := newPromptBed(t, Policy{}, 3, 2000, 8000, 8000, 8000)
	b.paused = true
	for n := range 12 {
		b.vllm(chat(n, 2*maxFetches))
	}
	for _, o := range b.owners {
		require.Len(t, o.fetches, maxFetches)
		for len(o.fetches) > 0 {
			b.endFetch(o, 0)
		}
	}
	b.paused = false
	b.settle()
	require.Equal(t, b.c.counters.Puts, b.c.counters.Offloads)
}

func TestReusedPromptsOutlastOthers(t *testing.T) {
	b, hits := newPromptBed(t, Policy{}, 2, 200), 0
	for round := range 30 {
		hits += b.vllm(chat(0, 20))
		for n := range 12 { // more than the pool holds, so LRU would never hit
			b.vllm(chat(1+12*round+n, 20))
		}
	}
	require.Greater(t, hits, 30*20/2)
}

func TestPinFromADiskEndsOlderVersionsBeforeItIsShown(t *testing.T) {
	b := newPromptBed(t, Policy{OffloadOnEvict: true}, 2, 100, 100)
	saver, late, keys := b.owners[0], b.owners[1], b.keys(chat(0, 1), 0)
	b.options = protocol.PutOptions{Pin: info.HardPin, Preferred: []string{late.name}}
	b.put(0, slices.Clone(keys))
	newer := late.segments[0].sorted()[0] // an upsert that a crash has cut short, and that its owner has saved
	newer.Version = b.c.ledger.NextVersion()
	saver.disk().pieces[newer.PieceID] = newer
	b.stopMaster()
	b.owners = []*simOwner{saver}
	b.restart()
	require.Equal(t, 1, b.exist(0, keys))
	b.settle()
	b.kill(0)
	b.owners = []*simOwner{late}
	b.connect(late)
	b.settle()
	require.Zero(t, b.exist(0, keys), "the replaced value has returned")
}
