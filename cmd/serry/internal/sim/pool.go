package sim

import "github.com/serry-project/serry/cmd/serry/internal/history"

// pool keeps memory from one world to the next.
type pool struct {
	free   map[int][][]byte // by size
	used   []lent
	queue  []event
	conns  []*conn // conns[:conn] are in use
	conn   int
	words  [][]word // blocks of words, of which the first word are in use
	word   int
	events [][]history.Event
	idle   []*coroutine

	keepAll bool // the next world has the same number of ranks, and needs all the buffers
}

// lent is a buffer that a world uses.
type lent struct {
	b []byte
	n int // how many bytes must be cleared for the next world
}

// keep limits the bytes that a pool keeps of one buffer size. The rare worlds of 64 ranks have thousands of buffers.
const keep = 64 << 20

// take returns a buffer of n bytes for the current world. With dirty, the caller accepts old contents, and the buffer is not cleared
// afterwards.
func (pl *pool) take(n int, dirty bool) []byte {
	var b []byte
	if s := pl.free[n]; len(s) > 0 {
		b, pl.free[n] = s[len(s)-1], s[:len(s)-1]
	} else {
		b = make([]byte, n)
	}
	if dirty {
		n = 0
	}
	pl.used = append(pl.used, lent{b, n})
	return b
}

// giveBack takes back the memory of a finished world, and clears it for the next one.
func (pl *pool) giveBack(w *World) {
	if pl.free == nil {
		pl.free = map[int][][]byte{}
	}
	for _, u := range pl.used {
		if s := pl.free[len(u.b)]; len(s)*len(u.b) < keep || pl.keepAll {
			clear(u.b[:u.n])
			pl.free[len(u.b)] = append(s, u.b)
		}
	}
	clear(pl.used)
	for _, c := range pl.conns[:pl.conn] { // drop all references to the world, since a large one has a gigabyte of buffers
		c.w, c.ends, c.rails = nil, [2]*peer{}, [2]*railEnd{}
		for side := range c.dirs {
			if d := &c.dirs[side]; cap(d.buf) > frameBytes {
				d.buf = nil
			}
		}
	}
	for i := range pl.words {
		clear(pl.words[i][:min(max(pl.word-i*wordBlock, 0), wordBlock)])
	}
	pl.used, pl.conn, pl.word = pl.used[:0], 0, 0
	clear(w.q)
	pl.queue = w.q[:0]
	for _, p := range w.procs {
		pl.events = append(pl.events, p.events[:0])
		p.events = nil
	}
}

// newWord returns an unused word, which may be one of an earlier world.
func (pl *pool) newWord() *word {
	at := pl.word
	pl.word++
	if at/wordBlock == len(pl.words) {
		pl.words = append(pl.words, make([]word, wordBlock))
	}
	return &pl.words[at/wordBlock][at%wordBlock]
}

const wordBlock = 512 // how many words a pool allocates at once
