package prefix

import "slices"

const (
	// maxRecent is the number of routed prompts that an index remembers whole.
	maxRecent = 32

	// eventDelay is the time, in seconds, for which a computed prompt waits for an event to confirm it.
	eventDelay = 2

	// promptWeight is the weight of one prompt in the moving average Index.unconfirmed.
	promptWeight = 1.0 / 8

	// maxBlocks limits the memory that an engine's events can take. An index that exceeds it is reset.
	maxBlocks = 1 << 23
)

// EventKind is the type of a KV event.
type EventKind uint8

// The kinds of events.
const (
	Stored EventKind = iota + 1
	Removed
	Cleared
)

// Medium is a cache tier. A block is cached while any tier has it.
type Medium uint8

// The tiers.
const (
	Device Medium = 1 << iota
	Host
	Disk
)

// Event is a change of an engine's cache. Hashes are the engine's own, and opaque.
type Event struct {
	Kind      EventKind
	Hashes    []uint64
	Medium    Medium
	Parent    uint64
	HasParent bool
	Tokens    []int32 // the tokens of all blocks; empty if known blocks were copied to another tier
	BlockSize int
	Scoped    bool   // the blocks belong to an adapter or a cache salt
	Adapter   string // the LoRA adapter, if the event names it
	Salt      string // the cache salt, if the event names it

	// Copies says that blocks which the device already has are further copies, each with its own removal.
	Copies bool
}

// block is a KV block that the engine's events have reported.
type block struct {
	end   position
	keys  []Key // the keys of the prefixes that end inside this block
	media Medium
	spare uint32 // the number of copies on the device besides the first
}

// Routed is a prompt that was sent to the engine.
type Routed struct {
	Prompt
	computed bool
	until    float64 // once computed, the time at which it stops waiting for events
	awaited  Key     // the key whose event confirms that the prompt is cached
}

// Index tracks which prefixes one engine has cached. It follows the engine's KV events if there are any. Computed prompts that no event
// confirms go into an assumed LRU cache, so unusable events are no worse than no events.
type Index struct {
	assumed *LRU
	recent  []*Routed // oldest first

	fed      bool
	blocks   map[uint64]block
	reported map[Key]int32 // the number of blocks with each key

	blockSize   int             // the engine's block size, from its latest event
	pending     []*Routed       // computed prompts that wait for an event, oldest first
	awaited     map[Key]*Routed // the pending prompts that no event has confirmed yet, by awaited key
	overdue     *LRU            // the awaited keys of the latest prompts that timed out unconfirmed
	unconfirmed float64
}

// NewIndex returns an empty index that assumes room for capacity keys.
func NewIndex(capacity int) *Index {
	return &Index{assumed: NewLRU(capacity), overdue: NewLRU(maxRecent)}
}

// Reset forgets the cache's contents. fed tells the index whether it will get events from now on.
func (x *Index) Reset(fed bool) {
	x.assumed, x.fed, x.blocks, x.reported = NewLRU(x.assumed.capacity), fed, nil, nil
	x.recent = slices.DeleteFunc(x.recent, func(r *Routed) bool { return r.computed })
	x.pending, x.awaited = nil, nil
	if fed {
		x.blocks, x.reported, x.awaited = map[uint64]block{}, map[Key]int32{}, map[Key]*Routed{}
	}
}

// Fed reports whether the index follows events.
func (x *Index) Fed() bool { return x.fed }

// Len returns the number of keys.
func (x *Index) Len() int { return x.assumed.Len() + len(x.reported) }

// KeysOf returns the keys that end in one of the engine's blocks, if it has that block.
func (x *Index) KeysOf(hash uint64) []Key { return x.blocks[hash].keys }

// Match returns how many leading keys the engine has now, and how many it will have once it has computed the prompts routed to it.
func (x *Index) Match(now float64, keys []Key) (held, expected int) {
	x.settle(now)
	held = longest(len(keys), func(i int) bool { return x.reported[keys[i]] > 0 || x.assumed.has(keys[i]) })
	expected = held
	for _, r := range x.recent {
		n := min(len(keys), len(r.Keys))
		if n > expected && (!r.computed || now < r.until) && r.Keys[expected] == keys[expected] {
			expected = longest(n, func(i int) bool { return r.Keys[i] == keys[i] })
		}
	}
	return held, expected
}

// Route records that a prompt was sent to the engine. The index keeps p.Keys. The caller reports the outcome with Computed or
// Abandoned.
func (x *Index) Route(p Prompt) *Routed {
	if len(x.recent) == maxRecent {
		x.recent = slices.Delete(x.recent, 0, 1)
	}
	r := &Routed{Prompt: p}
	x.recent = append(x.recent, r)
	return r
}

// Computed records that the engine has finished a prompt.
func (x *Index) Computed(now float64, r *Routed) {
	r.computed, r.until = true, now+eventDelay
	if !x.fed || r.Opaque {
		x.assumed.Use(r.Keys)
		x.Abandoned(r)
		return
	}
	x.settle(now)
	switch k, ok := x.lastReportable(r); {
	case !ok || x.awaited[k] != nil:
	case x.reported[k] > 0:
		x.count(true)
	case x.assumed.has(k): // an engine may send no event for a cache hit
		x.assumed.Use(r.Keys)
	default:
		r.awaited, x.awaited[k], x.pending = k, r, append(x.pending, r)
	}
}

// lastReportable returns the last key of a prompt that the engine's events should contain. They cover only complete blocks of the
// engine's size, and may leave out the last token.
func (x *Index) lastReportable(r *Routed) (Key, bool) {
	size := max(x.blockSize, 1)
	n := (len(r.Keys)*Block - 1) / size * size / Block
	if n < 1 {
		return 0, false
	}
	return r.Keys[n-1], true
}

// settle resolves the pending prompts whose wait has ended. Those that no event has confirmed go into the assumed cache.
func (x *Index) settle(now float64) {
	for len(x.pending) > 0 && x.pending[0].until <= now {
		r := x.pending[0]
		x.pending[0], x.pending = nil, x.pending[1:]
		missing := x.awaited[r.awaited] == r
		if missing {
			delete(x.awaited, r.awaited)
			k, ok := x.lastReportable(r) // recomputed, since the block size may have been unknown earlier
			missing = ok && x.reported[k] == 0
			if missing {
				x.assumed.Use(r.Keys)
				x.overdue.Use([]Key{k})
			}
		}
		x.count(!missing)
	}
}

func (x *Index) count(confirmed bool) {
	x.unconfirmed *= 1 - promptWeight
	if !confirmed {
		x.unconfirmed += promptWeight
	}
}

// Unconfirmed returns the share of recently computed prompts that the engine's events should have confirmed, but did not. It is
// a moving average.
func (x *Index) Unconfirmed(now float64) float64 {
	x.settle(now)
	return x.unconfirmed
}

// Abandoned records that the engine will not finish a prompt.
func (x *Index) Abandoned(r *Routed) {
	if i := slices.Index(x.recent, r); i >= 0 {
		x.recent = slices.Delete(x.recent, i, i+1)
	}
}

// Apply applies an event. It returns false if the index does not follow events, or if it cannot tell to which prefix the
// event's blocks belong. Storing a block again changes nothing, unless the event has Copies.
func (x *Index) Apply(e *Event) bool {
	if !x.fed {
		return false
	}
	switch e.Kind {
	case Cleared:
		x.Reset(true)
	case Removed:
		for _, h := range e.Hashes {
			x.remove(h, e.Medium)
		}
	case Stored:
		if len(x.blocks) > maxBlocks || len(x.reported) > maxBlocks {
			x.Reset(true)
		}
		return x.store(e)
	}
	return true
}

func (x *Index) remove(hash uint64, medium Medium) {
	b, ok := x.blocks[hash]
	if !ok {
		return
	}
	if medium == Device && b.spare > 0 {
		b.spare--
	} else {
		b.media &^= medium
	}
	if b.media != 0 {
		x.blocks[hash] = b
		return
	}
	delete(x.blocks, hash)
	for _, k := range b.keys {
		x.reported[k]--
		if x.reported[k] == 0 {
			delete(x.reported, k)
		}
	}
}

func (x *Index) store(e *Event) bool {
	known := 0
	for _, h := range e.Hashes {
		if b, ok := x.blocks[h]; ok {
			if e.Copies && b.media&Device != 0 {
				b.spare++
			}
			b.media |= e.Medium
			x.blocks[h] = b
			known++
		}
	}
	if known == len(e.Hashes) {
		return true
	}
	if e.BlockSize < 1 || e.BlockSize > len(e.Tokens) || len(e.Tokens) != len(e.Hashes)*e.BlockSize {
		return false
	}
	x.blockSize = e.BlockSize
	at, ok := x.start(e)
	if !ok {
		return false
	}
	keys := make([]Key, 0, len(e.Tokens)/Block+1)
	for i, h := range e.Hashes {
		first := len(keys)
		for tokens := e.Tokens[i*e.BlockSize:][:e.BlockSize]; len(tokens) > 0; {
			n := min(len(tokens), Block-at.tokens%Block)
			at, tokens = at.after(tokens[:n]), tokens[n:]
			if at.tokens%Block == 0 {
				keys = append(keys, at.key)
			}
		}
		if _, ok := x.blocks[h]; !ok {
			x.blocks[h] = block{end: at, keys: keys[first:], media: e.Medium}
			for _, k := range keys[first:] {
				x.report(k)
			}
		}
	}
	return true
}

// report records that an event has reported key k. From now on, events decide when k is evicted, so it leaves the assumed cache.
func (x *Index) report(k Key) {
	x.reported[k]++
	x.assumed.Remove(k)
	delete(x.awaited, k)
	// The event was only late, for example because the end of the prefill had to be guessed. Take back the penalty.
	if x.overdue.has(k) {
		x.overdue.Remove(k)
		x.unconfirmed = max(x.unconfirmed-promptWeight, 0)
	}
}

// start returns the position in a prompt at which an event's blocks begin, or false if that is unknown.
func (x *Index) start(e *Event) (position, bool) {
	if parent, ok := x.blocks[e.Parent]; ok && e.HasParent {
		return parent.end, true
	}
	if !e.HasParent && !e.Scoped {
		return position{key: Root("", "")}, true
	}
	// The proxy may have routed the prompt without knowing its adapter or salt. So use the event's names directly only if a recent prompt
	// has the same root, and otherwise search the recent prompts first.
	root, named := Root(e.Adapter, e.Salt), !e.HasParent && (e.Adapter != "" || e.Salt != "")
	if !named || !slices.ContainsFunc(x.recent, func(r *Routed) bool { return r.Root == root }) {
		if at, ok := x.search(e); ok {
			return at, true
		}
	}
	return position{key: root}, named
}

// search looks for an event's first block in the recently routed prompts, and returns its position. The engine must also have the blocks
// before it, so they go into the assumed cache.
func (x *Index) search(e *Event) (position, bool) {
	if len(e.Tokens) < Block {
		return position{}, false
	}
	// The hash is linear, so the key after the first block is before*shift + sum.
	sum := position{}.after(e.Tokens[:Block]).key
	shift := position{key: 1}.after(e.Tokens[:Block]).key - sum
	for _, r := range slices.Backward(x.recent) {
		before := r.Root
		for i, k := range r.Keys {
			if before*shift+sum == k && e.HasParent == (i > 0) {
				x.assumed.Use(r.Keys[:i])
				return position{before, i * Block}, true
			}
			before = k
		}
	}
	return position{}, false
}
