package collectives

import "github.com/serry-project/serry/internal/compute/vec"

// undoLog saves the input of an in-place reduction piece by piece, just before the result overwrites it. The piece is read for the sum
// anyway, so it is fetched from memory only once, and sending starts before the rest is saved. Restart restores the pieces.
type undoLog struct {
	bytes []byte // laid out like the output; nil: nothing needs saving in this attempt
	saved []span
}

// beginUndo makes the attempt save what it overwrites.
func (c *copier) beginUndo(o *Op) { o.undo.bytes = c.copyMemory(o, o.Call.out) }

// save saves n bytes of the output from at on, and returns their copy. cached says that the caller will read the copy.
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
