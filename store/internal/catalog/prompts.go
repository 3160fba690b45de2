package catalog

import (
	"bytes"
	"cmp"
	"math/bits"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/store/internal/protocol"
)

// An engine can use a prompt only up to its first missing block, so the blocks of a prompt should
// fail together. The engines' plugins name the blocks that precede each save (NamePrompt). For other
// callers, this file infers prompts from their lookups and puts:
//
//   - The keys of one put belong together.
//   - The keys that a lookup misses belong together, and continue its last hit. A block is continued
//     only twice, so that a shared system prompt does not draw all conversations to its owner.
//   - Calls that begin or end with the same digest come from the ranks of one engine.
//   - Without its plugin, SGLang never names the blocks that it has cached itself, and vLLM stores
//     generated blocks one by one. Such blocks join their client's earlier ones.
//
// All of this is advice for the placer. The tables have fixed sizes, and new entries overwrite old ones.

const (
	hintSlots = 1 << 20
	homeSlots = 1 << 14
	// minDigest is the least number of hexadecimal digits that count as the digest of a block.
	minDigest = 16
	// A client sends a long lookup in several requests. splitTime is the longest pause between them.
	splitTime = time.Second
)

// prompt identifies objects that are placed together. 0 means that an object is placed by itself.
type prompt uint32

// mixed is set in a prompt that stands for several real ones, which the master cannot tell apart.
const mixed prompt = 1

// hint records the prompt of a key that is not stored yet, or of a digest.
type hint struct {
	check  uint32 // the upper half of the hash
	prompt prompt
}

// sites has the number of a segment for each replica, or 0.
type sites [protocol.MaxReplicas]uint32

// set records the segment of one replica. If another replica had that segment, the two trade places.
func (x *sites) set(replica int, number uint32) {
	replica = min(replica, len(x)-1)
	if i := slices.Index(x[:], number); i >= 0 {
		x[i] = x[replica]
	}
	x[replica] = number
}

// home records where the latest objects of a prompt went.
type home struct {
	prompt        prompt
	spilled       bool   // it has had to change its owner
	bytes         uint64 // the size of its largest batch
	memory, disks sites
	extras        sites
}

func (h *home) sites(disk bool) *sites {
	if disk {
		return &h.disks
	}
	return &h.memory
}

// lookup is the progress of a client's Exist or NamePrompt, which may span several requests.
type lookup struct {
	named   bool // it is a NamePrompt, so it omits no parent
	lastHit handle
	missed  bool
	prompt  prompt        // of the missing keys
	until   time.Duration // a request before this time continues the lookup
}

// prompts assigns objects to prompts, and remembers the homes of those.
type prompts struct {
	c     *Catalog
	last  prompt
	hints []hint // both tables are allocated at their first use
	homes []home

	// Scratch space for one request of a lookup.
	misses    []Key
	tail      int // the index of the first miss after the last hit
	mixedHits []ref
}

// start returns a new prompt, or 0 if the policy places all objects by themselves.
func (x *prompts) start(flags prompt) prompt {
	if x.c.policy.RandomPlacement {
		return 0
	}
	x.last = max(x.last+2, 2)
	return x.last | flags
}

// home returns the record of a prompt other than 0. It is valid until the next call.
func (x *prompts) home(p prompt) *home {
	if x.homes == nil {
		x.homes = make([]home, homeSlots)
	}
	h := &x.homes[p/2%homeSlots]
	if h.prompt != p {
		*h = home{prompt: p}
	}
	return h
}

// hinted returns the prompt of a key's hash or of a digest, or 0. It ignores one with a flag of skip.
func (x *prompts) hinted(hash uint64, skip prompt) prompt {
	if x.hints == nil {
		return 0
	}
	if h := x.hints[hash%hintSlots]; h.check == uint32(hash>>32) && h.prompt&skip == 0 {
		return h.prompt
	}
	return 0
}

func (x *prompts) hint(hash uint64, p prompt) {
	if hash == 0 {
		return
	}
	if x.hints == nil {
		x.hints = make([]hint, hintSlots)
	}
	x.hints[hash%hintSlots] = hint{uint32(hash >> 32), p}
}

// ends has the digests of the first and the last key of a request. They are equal for all ranks.
type ends struct{ first, last uint64 }

func endsOf(keys []Key) ends {
	first := digestOf(keys[0].Bytes)
	if len(keys) == 1 {
		return ends{first, first}
	}
	return ends{first, digestOf(keys[len(keys)-1].Bytes)}
}

// known returns the prompt that an earlier call has given to one of the keys or to their ends, or 0.
// forks reports that the keys part from those of that call in its middle, as two conversations do
// after a system prompt that is not stored yet.
func (x *prompts) known(keys []Key, e ends, skip prompt) (p prompt, forks bool) {
	last := len(keys) - 1
	p = cmp.Or(x.hinted(keys[last].Hash, skip), x.hinted(e.last, skip))
	if p != 0 {
		return p, false
	}
	for i := last - 1; i >= 0; i-- { // from the end, because other prompts may share the first keys
		if p := x.hinted(keys[i].Hash, skip); p != 0 {
			digest := digestOf(keys[i].Bytes)
			endedHere := digest == 0 || x.hinted(digest, skip) == p
			return p, !endedHere && i < last-1 // a single hint may have been overwritten
		}
	}
	return x.hinted(e.first, skip), false
}

// NamePrompt takes consecutive blocks of a prompt, of which the client is about to put the missing
// ones. They begin with the prompt, or with a block that it has put before. The stored ones count as
// used, but get no lease, and do not count as hits.
func (c *Catalog) NamePrompt(cl *Client, keys []Key) {
	l := &cl.naming
	c.prompts.beginRequest(l)
	l.named = true
	for i := range keys {
		if id, o := c.current(cl.tenant.id, &keys[i]); o != nil {
			c.touch(id)
			c.prompts.noteHit(l, id, o)
		} else {
			c.prompts.noteMiss(l, &keys[i])
		}
	}
	c.prompts.endRequest(cl, l, keys)
}

// beginRequest starts one request of a lookup. Call noteHit or noteMiss for each key, then endRequest.
func (x *prompts) beginRequest(l *lookup) {
	x.misses, x.tail, x.mixedHits = x.misses[:0], 0, x.mixedHits[:0]
	if x.c.now >= l.until {
		*l = lookup{}
	}
}

func (x *prompts) noteHit(l *lookup, id ref, o *object) {
	if o.prompt&mixed != 0 {
		x.mixedHits = append(x.mixedHits, id)
	}
	l.lastHit, l.prompt, x.tail = handle{id, o.version}, 0, len(x.misses)
}

func (x *prompts) noteMiss(l *lookup, k *Key) {
	l.missed, x.misses = true, append(x.misses, *k)
}

// endRequest gives a prompt to the keys that were missed. The hits whose real prompt was unknown join them.
func (x *prompts) endRequest(cl *Client, l *lookup, keys []Key) {
	l.until = x.splitUntil(keys)
	if len(x.misses) == 0 || x.c.policy.RandomPlacement {
		return
	}
	tail := x.misses[min(x.tail, len(x.misses)-1):]
	e := endsOf(tail)
	if l.prompt == 0 {
		l.prompt = x.ofMisses(cl, l, tail, e)
		x.hint(e.first, l.prompt)
	} else { // this may also be a new call, after one of exactly protocol.MaxBatch keys
		l.prompt = cmp.Or(x.hinted(tail[len(tail)-1].Hash, mixed), l.prompt)
	}
	if l.prompt == 0 {
		return
	}
	x.hint(e.last, l.prompt)
	for i := range x.misses {
		x.hint(x.misses[i].Hash, l.prompt)
	}
	for _, id := range x.mixedHits {
		x.c.objects.At(id).prompt = l.prompt
	}
}

// ofMisses returns the prompt for the keys that follow the last hit of a lookup, or 0.
func (x *prompts) ofMisses(cl *Client, l *lookup, keys []Key, e ends) prompt {
	var skip prompt
	if l.named {
		skip = mixed // the engine's own lookup of these keys may have led to a guess
	}
	p, forks := x.known(keys, e, skip)
	if p == 0 || forks {
		p = x.continuing(l.lastHit)
	}
	switch {
	case p != 0:
	case l.named:
		p = x.start(0)
	case omitsPrefix(keys, e):
		p = cl.prompt
		if p == 0 || x.home(p).spilled { // this also parts engines that once looked up the same block
			p = x.start(mixed)
		}
	case len(keys) > 1:
		p = x.start(0)
	}
	if p&mixed != 0 {
		cl.prompt = p
	}
	return p
}

// continuing returns the prompt for the blocks that follow an object, and moves its home to where that
// object is. It returns 0 if the object is gone, or has been continued twice. Once would not do: a
// chat's next turn follows its last prompt, not the answer, if the template drops the reasoning.
func (x *prompts) continuing(last handle) prompt {
	if last.id == 0 {
		return 0
	}
	o := x.c.objects.At(last.id)
	if o.version != last.version || o.state != complete || o.flags&forked != 0 {
		return 0
	}
	o.set(forked, o.flags&continued != 0)
	o.flags |= continued
	p := o.prompt
	if p == 0 || p&mixed != 0 {
		p = x.start(0)
	}
	h, memory, disks := x.home(p), 0, 0
	for _, r := range x.c.replicasOf(o) {
		switch {
		case r.index > 0 || r.state > live || r.extra:
		case x.c.segmentOf(r).Disk:
			h.disks.set(disks, r.segment)
			disks++
		default:
			h.memory.set(memory, r.segment)
			memory++
		}
	}
	return p
}

// ofPut returns the prompt of a batch of puts of the given total size.
func (x *prompts) ofPut(cl *Client, keys []Key, size uint64) prompt {
	if len(keys) == 0 || x.c.policy.RandomPlacement {
		return 0
	}
	e := endsOf(keys)
	p, _ := x.known(keys, e, 0)
	if p == 0 && x.c.now < cl.splitPutUntil {
		p = cl.splitPut
	}
	if p == 0 && len(keys) == 1 && e.first == 0 {
		return 0
	}
	if p == 0 {
		p = x.start(0)
	}
	cl.splitPut, cl.splitPutUntil = p, x.splitUntil(keys)
	x.hint(e.first, p)
	x.hint(e.last, p)
	h := x.home(p)
	h.bytes = max(h.bytes, size)
	return p
}

// splitUntil returns the time until which a client's next request continues the call that has sent keys.
func (x *prompts) splitUntil(keys []Key) time.Duration {
	if len(keys) < protocol.MaxBatch {
		return 0
	}
	return x.c.now + splitTime
}

// join adds an object to a prompt, unless it is so large that its stripes should be spread.
func (o *object) join(p prompt) {
	if o.size <= protocol.MaxStripe {
		o.prompt = p
	}
}

// omitsPrefix reports whether keys probably follow blocks that their lookup has not named. That holds
// for SGLang's keys, and for a single block.
func omitsPrefix(keys []Key, e ends) bool {
	return e.first != 0 && (e.last == e.first || bytes.HasSuffix(keys[0].Bytes, []byte("_k")))
}

// digestOf hashes the long hexadecimal numbers in a key, and returns 0 if there are none. The keys under
// which the ranks of an engine store one block differ only outside those numbers.
func digestOf(key []byte) (hash uint64) {
	for start := 0; start+minDigest <= len(key); {
		end := start
		for end < len(key) && hexadecimal[key[end]] {
			end++
		}
		if end-start >= minDigest {
			hash = bits.RotateLeft64(hash, 1) ^ xxhash.Sum64(key[start:end])
		}
		start = end + 1
	}
	return hash
}

var hexadecimal = func() (digits [256]bool) {
	for _, digit := range "0123456789abcdef" {
		digits[digit] = true
	}
	return digits
}()
