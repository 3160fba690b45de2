package collectives

import "github.com/serry-project/serry/internal/compute/vec"

// undoLog saves the input of an in-place reduction piece by piece, just before the result overwrites each piece. Restart restores the input
// from it. That is faster than copying the whole input first: each piece is in the cache for the sum anyway, and sending can start at once.
type undoLog struct {
	bytes []byte // the saved pieces, at their offsets in the output; nil if this attempt saves nothing
	saved []span
}

// beginUndo turns on the undo log for the current attempt.
func (c *copier) beginUndo(o *Op) { o.undo.bytes = c.copyMemory(o, o.Call.out) }

// save copies the n bytes at offset at of the output into the log, and returns the copy. cached tells that the caller will read the copy
// soon, so it should stay in the cache.
func (u *undoLog) save(out *buffer, at, n int, cached bool) []byte {
	if last := len(u.saved) - 1; last >= 0 && u.saved[last].end == at {
		u.saved[last].end += n
	} else {
		u.saved = append(u.saved, span{off: at, end: at + n})
	}
	for done := 0; done < n; {
		src := out.at(at+done, n-done)
		if dst := u.bytes[at+done:][:len(src)]; cached {
			vec.Copy(dst, src)
		} else {
			vec.Move(dst, src, len(u.bytes))
		}
		done += len(src)
	}
	return u.bytes[at : at+n]
}

// rollBack restores the input after an attempt that has ended.
func (c *copier) rollBack(o *Op) {
	for _, s := range o.undo.saved {
		c.copyToUser(&o.out, s.off, o.undo.bytes[s.off:s.end])
	}
	o.undo.reset()
}

func (u *undoLog) reset() { u.bytes, u.saved = nil, u.saved[:0] }
