package catalog

import (
	"bytes"
	"math/bits"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/store/internal/protocol"
)

// An engine can use a prompt only up to its first missing block, so the blocks of a prompt should fail
// together. No call names a prompt. This file infers prompts from the calls that engines make:
//
//   - The keys of one put belong together.
//   - The keys that a lookup misses belong together, and continue its last hit. A block is continued only
//     once, so that a shared system prompt does not draw all conversations to its owner.
//   - Calls whose first keys contain the same digest come from the ranks of one engine.
//   - SGLang never names the blocks that it has cached itself, and vLLM stores generated blocks one by one.
//     Such blocks join their client's earlier ones.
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
}

func (h *home) sites(disk bool) *sites {
	if disk {
		return &h.disks
	}
	return &h.memory
}

// lookup is the progress of a client's Exist, which may span several requests.
type lookup struct {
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

	// Scratch space for Exist.
	misses    []Key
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

func (x *prompts) hinted(hash uint64) prompt {
	if x.hints == nil || x.hints[hash%hintSlots].check != uint32(hash>>32) {
		return 0
	}
	return x.hints[hash%hintSlots].prompt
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

// known returns the prompt that an earlier call has given to one of the keys or to the digest, or 0.
func (x *prompts) known(keys []Key, digest uint64) prompt {
	for i := len(keys) - 1; i >= 0; i-- { // from the end, because other prompts may share the first keys
		if p := x.hinted(keys[i].Hash); p != 0 {
			return p
		}
	}
	return x.hinted(digest)
}

// noteMisses gives a prompt to the keys that a request of a lookup has missed. Those from the index tail on
// come after its last hit. The hits whose real prompt was unknown join them.
func (x *prompts) noteMisses(cl *Client, misses []Key, tail int) {
	if len(misses) == 0 || x.c.policy.RandomPlacement {
		return
	}
	if cl.lookup.prompt == 0 {
		cl.lookup.prompt = x.ofMisses(cl, misses[min(tail, len(misses)-1):])
	}
	p := cl.lookup.prompt
	if p == 0 {
		return
	}
	for i := range misses {
		x.hint(misses[i].Hash, p)
	}
	for _, id := range x.mixedHits {
		x.c.objects.At(id).prompt = p
	}
}

func (x *prompts) ofMisses(cl *Client, keys []Key) prompt {
	digest := digestOf(keys[0].Bytes)
	p := x.known(keys, digest)
	if p == 0 {
		p = x.continuing(cl.lookup.lastHit)
	}
	switch {
	case p != 0:
	case digest != 0 && omitsPrefix(keys, digest):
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
	x.hint(digest, p)
	return p
}

// continuing returns the prompt for the blocks that follow an object, and moves its home to where that
// object is. It returns 0 if the object is gone, or has been continued before.
func (x *prompts) continuing(last handle) prompt {
	if last.id == 0 {
		return 0
	}
	o := x.c.objects.At(last.id)
	if o.version != last.version || o.state != complete || o.flags&continued != 0 {
		return 0
	}
	o.flags |= continued
	p := o.prompt
	if p == 0 || p&mixed != 0 {
		p = x.start(0)
	}
	h, memory, disks := x.home(p), 0, 0
	for _, r := range x.c.replicasOf(o) {
		switch {
		case r.index > 0 || r.state > live:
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
	digest := digestOf(keys[0].Bytes)
	p := x.known(keys, digest)
	if p == 0 && x.c.now < cl.splitPutUntil {
		p = cl.splitPut
	}
	if p == 0 && len(keys) == 1 && digest == 0 {
		return 0
	}
	if p == 0 {
		p = x.start(0)
	}
	cl.splitPut, cl.splitPutUntil = p, x.splitUntil(keys)
	x.hint(digest, p)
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

// omitsPrefix reports whether keys, the first of which has the given digest, probably follow blocks that
// their lookup has not named. That holds for SGLang's keys, and for a single block.
func omitsPrefix(keys []Key, digest uint64) bool {
	return bytes.HasSuffix(keys[0].Bytes, []byte("_k")) || digestOf(keys[len(keys)-1].Bytes) == digest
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
