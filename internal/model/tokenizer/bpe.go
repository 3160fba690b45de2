package tokenizer

import "unicode/utf8"

// bpe is a byte-pair encoding model. A word starts as its bytes or, in SentencePiece's style, as its characters.
type bpe struct {
	byteID  [256]int32     // noToken for a byte that the vocabulary lacks; it is dropped, as in transformers
	charID  map[rune]int32 // nil in a byte-level model; a character that it lacks falls back to its bytes
	merges  map[[2]int32]merge
	whole   map[string]int32 // with ignore_merges: words that are tokens themselves
	longest [256]int         // for each byte, the length of the longest token that contains it
}

const noToken = -1

// merge is a merge rule: its priority, where a lower rank wins, and the token that it produces.
type merge struct{ rank, id int32 }

// symbol is one token of a word that is being merged. The word's symbols form a linked list.
type symbol struct{ id, prev, next int32 }

// mergeScratch is memory that the words of one text share.
type mergeScratch struct {
	symbols []symbol
	queue   mergeQueue
}

// minTokens returns a lower bound on the number of tokens of a word, in linear time: a byte accounts for at least
// 1/longest of a token.
func (b *bpe) minTokens(word string) int {
	sum := 0.0
	for i := range len(word) {
		if c := word[i]; b.byteID[c] != noToken {
			sum += 1 / float64(b.longest[c])
		}
	}
	return int(sum)
}

// firstSymbol returns the token with which a text starts before any merge, and its length in bytes.
func (b *bpe) firstSymbol(text string) (id int32, size int) {
	if b.charID != nil {
		r, size := utf8.DecodeRuneInString(text)
		inCharacter := r == utf8.RuneError && size == 1 // in the middle of a character whose first byte fell back to a byte token
		if id, ok := b.charID[r]; ok && !inCharacter {
			return id, size
		}
	}
	return b.byteID[text[0]], 1
}

// appendWord appends the tokens of a word. The pair of lowest rank is merged first, and of equal pairs the leftmost.
func (b *bpe) appendWord(ids []int32, word string, s *mergeScratch) []int32 {
	if id, ok := b.whole[word]; ok {
		return append(ids, id)
	}
	symbols := s.symbols[:0]
	for i, size := 0, 0; i < len(word); i += size {
		var id int32
		id, size = b.firstSymbol(word[i:])
		if id != noToken {
			n := int32(len(symbols))
			symbols = append(symbols, symbol{id, n - 1, n + 1})
		}
	}
	s.symbols = symbols
	end := int32(len(symbols))
	// pairAt returns the merge of the symbol at i with its successor.
	pairAt := func(i int32) (merge, bool) {
		if i < 0 || symbols[i].next == end {
			return merge{}, false
		}
		m, ok := b.merges[[2]int32{symbols[i].id, symbols[symbols[i].next].id}]
		return m, ok
	}
	offer := func(i int32) {
		if m, ok := pairAt(i); ok {
			s.queue.push(uint64(m.rank)<<32 | uint64(i))
		}
	}
	for i := range end {
		offer(i)
	}
	for len(s.queue) > 0 {
		entry := s.queue.pop()
		i := int32(uint32(entry))
		m, ok := pairAt(i)
		if !ok || m.rank != int32(entry>>32) {
			continue // one of the two symbols has been merged since
		}
		right := &symbols[symbols[i].next]
		symbols[i].id, symbols[i].next, right.id = m.id, right.next, noToken
		if right.next != end {
			symbols[right.next].prev = i
		}
		offer(symbols[i].prev)
		offer(i)
	}
	for i := int32(0); i != end; i = symbols[i].next {
		ids = append(ids, symbols[i].id)
	}
	return ids
}

// mergeQueue is a binary min-heap of rank<<32 | position. container/heap would allocate for each entry.
type mergeQueue []uint64

func (q *mergeQueue) push(x uint64) {
	h := append(*q, x)
	for i := len(h) - 1; i > 0 && h[(i-1)/2] > h[i]; i = (i - 1) / 2 {
		h[i], h[(i-1)/2] = h[(i-1)/2], h[i]
	}
	*q = h
}

func (q *mergeQueue) pop() uint64 {
	h := *q
	top := h[0]
	h[0], h = h[len(h)-1], h[:len(h)-1]
	for i := 0; 2*i+1 < len(h); {
		child := 2*i + 1
		if child+1 < len(h) && h[child+1] < h[child] {
			child++
		}
		if h[i] <= h[child] {
			break
		}
		h[i], h[child], i = h[child], h[i], child
	}
	*q = h
	return top
}

// byteOfRune inverts GPT-2's alphabet, in which tokenizer.json spells bytes: a printable Latin-1 character stands for
// itself, and the other bytes take the code points from U+0100 on, in order.
var byteOfRune = func() map[rune]byte {
	m := make(map[rune]byte, 256)
	next := rune(0x100)
	for b := range rune(256) {
		if b > ' ' && b < 0x7f || b > 0xa0 && b != 0xad {
			m[b] = byte(b)
		} else {
			m[next] = byte(b)
			next++
		}
	}
	return m
}()

// decodeAlphabet returns the bytes that a token's name spells in GPT-2's alphabet. A name with other characters is returned unchanged.
func decodeAlphabet(name string) (text []byte, inAlphabet bool) {
	text = make([]byte, 0, len(name))
	for _, r := range name {
		b, ok := byteOfRune[r]
		if !ok {
			return []byte(name), false
		}
		text = append(text, b)
	}
	return text, true
}
