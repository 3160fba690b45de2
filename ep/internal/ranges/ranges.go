// Package ranges describes the movement of rows between two arrays as lists of row ranges, and carries it out on the CPU.
package ranges

import "github.com/serry-project/serry/internal/compute/vec"

// Range moves Count consecutive rows from row From of one array to row To of another.
type Range struct{ From, To, Count int32 }

// Append adds the move of one row to list[first:], extending its last range if the row follows that in both arrays.
func Append(list []Range, first int, from, to int32) []Range {
	if n := len(list); n > first {
		if last := &list[n-1]; last.From+last.Count == from && last.To+last.Count == to {
			last.Count++
			return list
		}
	}
	return append(list, Range{from, to, 1})
}

// Distinct splits a list of moves in which a source row may occur several times, in ascending order. It appends the first move of each
// source row to firsts. It appends the others to repeats, rewritten as copies within the destination array from the row that the first move
// has filled. The repeats are independent: none reads a row that another one writes.
func Distinct(firsts, repeats, list []Range) (_, _ []Range) {
	last, lastTo := int32(-1), int32(0) // the highest source row so far, and the destination of its first move
	for _, r := range list {
		if r.From == last {
			repeats = append(repeats, Range{lastTo, r.To, 1})
			r = Range{r.From + 1, r.To + 1, r.Count - 1}
		}
		if r.Count > 0 {
			firsts = append(firsts, r)
			last, lastTo = r.From+r.Count-1, r.To+r.Count-1
		}
	}
	return firsts, repeats
}

// Copy moves the rows of list from src to dst. total is the number of rows that dst receives from all lists together.
func Copy(dst, src []byte, rowBytes int, list []Range, total int) {
	for _, r := range list {
		n := int(r.Count) * rowBytes
		vec.Move(dst[int(r.To)*rowBytes:][:n], src[int(r.From)*rowBytes:][:n], total*rowBytes)
	}
}

// Pack copies the rows that list names as destinations from src to consecutive rows of dst. It returns the number of bytes.
func Pack(dst, src []byte, rowBytes int, list []Range) (at int) {
	for _, r := range list {
		n := int(r.Count) * rowBytes
		vec.Copy(dst[at:at+n], src[int(r.To)*rowBytes:][:n])
		at += n
	}
	return at
}
