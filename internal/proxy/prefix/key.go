package prefix

import "github.com/cespare/xxhash/v2"

// Block is the number of tokens from one key of a prompt to the next. It is independent of the engines' block sizes.
const Block = 16

// Key identifies a prompt's first tokens. It is a rolling polynomial hash, so it does not depend on how an engine cuts the
// prompt into blocks. A collision can only cause a poor routing decision: engines look up their caches themselves.
type Key uint64

// Powers of the hash's base, modulo 2^64.
const (
	base1 = 0x9e3779b97f4a7c15
	base2 = base1 * base1 % (1 << 64)
	base3 = base2 * base1 % (1 << 64)
	base4 = base3 * base1 % (1 << 64)
)

// Root returns the key of the empty prompt. Prompts with different LoRA adapters or cache salts share no keys.
func Root(adapter, salt string) Key {
	return Key(xxhash.Sum64String(adapter)*base1+xxhash.Sum64String(salt)) | 1
}

// pair packs two tokens into one coefficient of the polynomial, which halves the multiplications.
func pair(a, b int32) Key { return Key(uint32(a)) | Key(uint32(b))<<32 }

// position is a place in a prompt, with the key of the tokens before it.
type position struct {
	key    Key
	tokens int
}

// after returns the position that follows the given tokens.
func (p position) after(tokens []int32) position {
	for _, t := range tokens {
		p.tokens++
		if p.tokens%2 == 1 {
			p.key = p.key*base1 + pair(t, 0)
		} else {
			p.key += pair(0, t)
		}
	}
	return p
}

// Prompt is a prompt as the index sees it.
type Prompt struct {
	Root Key
	Keys []Key // one for each complete block

	// Opaque is set if the keys depend on more than the engine's tokens, such as on images, so that no event can confirm them.
	Opaque bool
}

// Hash returns the keys of a prompt. It reuses the memory of buffer, which may be nil.
func Hash(root Key, tokens []int32, buffer []Key) Prompt {
	n := len(tokens) / Block
	if cap(buffer) < n {
		buffer = make([]Key, n)
	}
	keys, k := buffer[:n], root
	for i := range keys {
		t := (*[Block]int32)(tokens[i*Block:])
		k = k*base4 + (pair(t[0], t[1])*base3 + pair(t[2], t[3])*base2 + pair(t[4], t[5])*base1 + pair(t[6], t[7]))
		k = k*base4 + (pair(t[8], t[9])*base3 + pair(t[10], t[11])*base2 + pair(t[12], t[13])*base1 + pair(t[14], t[15]))
		keys[i] = k
	}
	return Prompt{Root: root, Keys: keys}
}

// longest returns the first i below n for which has is false, or n. It bisects: engines evict the end of a prompt first, so
// a cache that has a block also has those before it.
func longest(n int, has func(i int) bool) int {
	if n == 0 || !has(0) {
		return 0
	}
	low, high := 1, n
	for low < high {
		if mid := (low + high) / 2; has(mid) {
			low = mid + 1
		} else {
			high = mid
		}
	}
	return low
}
