package prefix

import "slices"

const (
	// maxRecent is the number of routed prompts that an index remembers whole.
	maxRecent = 32

	// eventDelay is the time, in seconds, for which a computed prompt waits for an event to confirm it.
	eventDelay = 2

	// promptWeight is one prompt's weight in the moving average of unconfirmed ones.
	promptWeight = 1.0 / 8

	// maxBlocks bounds the memory that an engine's events can take. An index that exceeds it starts again.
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
	Tokens    []int32 // of all blocks; none if known blocks were copied to another tier
	BlockSize int
	Scoped    bool   // the blocks belong to an adapter or a cache salt
	Adapter   string // if the event names it
	Salt      string // likewise
}

// block is one of the engine's blocks.
type block struct {
	end   position
	keys  []Key // those that end inside it
	media Medium
}

// Routed is a prompt that was sent to the engine.
type Routed struct {
	Prompt
	computed bool
	until    float64 // once computed, when it stops waiting for events
	awaited  Key     // the key that confirms it
}

// Index is what one engine has cached. It follows the engine's events if there are any. It also assumes an LRU cache of the
// prompts that the engine has computed and no event has confirmed, so events that it cannot use are no worse than none.
type Index struct {
	assumed *LRU
	recent  []*Routed // oldest first

	fed      bool
	blocks   map[uint64]block
	reported map[Key]int32 // the number of blocks with each key

	blockSize   int             // of the engine, in its latest event
	pending     []*Routed       // computed prompts that wait for an event, oldest first
	awaited     map[Key]*Routed // those for which none has come yet
	overdue     *LRU            // the keys that the latest unconfirmed prompts have waited for
	unconfirmed float64
}

// NewIndex returns an empty index that assumes room for capacity keys.
func NewIndex(capacity int) *Index {
	return &Index{assumed: NewLRU(capacity), overdue: NewLRU(maxRecent)}
}

// Reset forgets the cache's contents. fed says whether events describe it from now on.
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

// Match returns how many leading keys the engine has now, and how many it will have after the prompts that it was sent.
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
	case x.assumed.has(k): // an engine need not report a hit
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

// settle moves the prompts that have waited in vain for an event into the assumed cache.
func (x *Index) settle(now float64) {
	for len(x.pending) > 0 && x.pending[0].until <= now {
		r := x.pending[0]
		x.pending[0], x.pending = nil, x.pending[1:]
		missing := x.awaited[r.awaited] == r
		if missing {
			delete(x.awaited, r.awaited)
			k, ok := x.lastReportable(r) // the block size may not have been known
			if missing = ok && x.reported[k] == 0; missing {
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

// Apply updates the index, which must be fed. Applying an event twice has no further effect. It returns false for blocks that it
// cannot place in any prompt.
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
	if b.media &^= medium; b.media != 0 {
		x.blocks[hash] = b
		return
	}
	delete(x.blocks, hash)
	for _, k := range b.keys {
		if x.reported[k]--; x.reported[k] == 0 {
			delete(x.reported, k)
		}
	}
}

func (x *Index) store(e *Event) bool {
	known := 0
	for _, h := range e.Hashes {
		if b, ok := x.blocks[h]; ok {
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
			x.blocks[h] = block{at, keys[first:], e.Medium}
			for _, k := range keys[first:] {
				x.report(k)
			}
		}
	}
	return true
}

// report records that an event has a key. From now on, events say when it is evicted.
func (x *Index) report(k Key) {
	x.reported[k]++
	x.assumed.Remove(k)
	delete(x.awaited, k)
	if x.overdue.has(k) { // the event was only late, as when the end of a prefill had to be guessed
		x.overdue.Remove(k)
		x.unconfirmed = max(x.unconfirmed-promptWeight, 0)
	}
}

// start returns where an event's blocks begin.
func (x *Index) start(e *Event) (position, bool) {
	if parent, ok := x.blocks[e.Parent]; ok && e.HasParent {
		return parent.end, true
	}
	if !e.HasParent && !e.Scoped {
		return position{key: Root("", "")}, true
	}
	// The proxy may have routed the prompt without knowing its scope. So the names count at once only if it has used them too.
	root, named := Root(e.Adapter, e.Salt), !e.HasParent && (e.Adapter != "" || e.Salt != "")
	if !named || !slices.ContainsFunc(x.recent, func(r *Routed) bool { return r.Root == root }) {
		if at, ok := x.search(e); ok {
			return at, true
		}
	}
	return position{key: root}, named
}

// search looks for an event's first block in the prompts that were routed. The engine evidently has the blocks before it too.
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
