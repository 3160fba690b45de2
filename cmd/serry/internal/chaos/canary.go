package chaos

import (
	"fmt"
	"slices"
)

// canaries holds the buffers of the last calls that have returned, with their checksums. A buffer must not change after its call has
// returned, not even by a peer that finishes a copy late.
type canaries struct {
	kept []canary
	next int
}

// canary is one watched buffer, with its checksum at the time of the return.
type canary struct {
	what string
	data []byte // the buffer itself, not a copy
	sum  uint64
}

const canaryCount = 24

// keep starts to watch buffers. After an error their contents are undefined, so it first fills them with a pattern.
func (c *canaries) keep(what string, failed bool, buffers ...[]byte) {
	for _, b := range buffers {
		if len(b) == 0 {
			continue
		}
		if failed {
			for i := range b {
				b[i] = 0xc3
			}
		}
		x := canary{what, b, sum(b)}
		if len(c.kept) < canaryCount {
			c.kept = append(c.kept, x)
			continue
		}
		c.kept[c.next] = x
		c.next = (c.next + 1) % canaryCount
	}
}

// check returns an error that names the first buffer that has changed.
func (c *canaries) check() error {
	for _, x := range c.kept {
		if s := sum(x.data); s != x.sum {
			return fmt.Errorf("a buffer of %s changed after the call returned (%d bytes, checksum %x, was %x)", x.what, len(x.data), s, x.sum)
		}
	}
	return nil
}

// guarded is a buffer between two guard areas, which nothing may write.
type guarded struct{ all []byte }

const guardBytes = 64

func guard(b []byte) guarded {
	g := guarded{make([]byte, guardBytes+len(b)+guardBytes)}
	for i := range g.all {
		g.all[i] = 0x96
	}
	copy(g.all[guardBytes:], b)
	return g
}

// inner returns the buffer without its guard areas.
func (g guarded) inner() []byte {
	return g.all[guardBytes : len(g.all)-guardBytes : len(g.all)-guardBytes]
}

// whole reports whether both guard areas are unchanged.
func (g guarded) whole() bool {
	bad := func(b byte) bool { return b != 0x96 }
	return !slices.ContainsFunc(g.all[:guardBytes], bad) && !slices.ContainsFunc(g.all[len(g.all)-guardBytes:], bad)
}
