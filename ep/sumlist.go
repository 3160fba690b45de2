package ep

import "github.com/serry-project/serry/internal/compute/vec"

// sumList describes consecutive rows that are each a weighted sum of other rows. The CPU and the GPU compute it with the same bits.
type sumList struct {
	terms []vec.Term
	ends  []int32 // for each sum: the index in terms at which its terms end
}

func (l *sumList) reset()         { l.terms, l.ends = l.terms[:0], l.ends[:0] }
func (l *sumList) add(t vec.Term) { l.terms = append(l.terms, t) }
func (l *sumList) endSum()        { l.ends = append(l.ends, int32(len(l.terms))) }

// forget drops the references to the rows, which may be a peer's memory.
func (l *sumList) forget() { clear(l.terms) }

// sum computes the rows in host memory.
func (l *sumList) sum(dst []byte, form *resultForm) {
	size, from := form.rowBytes(), int32(0)
	for i, to := range l.ends {
		vec.WeightedSum(dst[i*size:][:size], l.terms[from:to], form.dtype, vec.ShouldStream(len(l.ends)*size))
		from = to
	}
}
