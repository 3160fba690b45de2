package pg

import (
	"slices"
	"sync/atomic"
)

// opQueue numbers a group's operations, and holds those that were issued and have not ended, in the order of their numbers. It also
// keeps ended Works and Pairs for reuse, so that a blocking operation allocates nothing.
//
// It belongs to the holder of the progress lock. Other goroutines may call only issued.
type opQueue struct {
	seq       uint64        // of the last operation issued
	published atomic.Uint64 // a copy of seq for other goroutines
	works     []*Work       // oldest first
	freeWorks []*Work
	freePairs []*Pair
}

// lastSeq returns the sequence number of the last operation issued.
func (q *opQueue) lastSeq() uint64 { return q.seq }

// issued is lastSeq for goroutines that do not hold the progress lock.
func (q *opQueue) issued() uint64 { return q.published.Load() }

// setSeq sets the last sequence number. It decreases only when a loss in a Raise group takes the numbering back to the cut.
func (q *opQueue) setSeq(seq uint64) {
	q.seq = seq
	q.published.Store(seq)
}

func (q *opQueue) len() int            { return len(q.works) }
func (q *opQueue) empty() bool         { return len(q.works) == 0 }
func (q *opQueue) at(i int) *Work      { return q.works[i] }
func (q *opQueue) head() *Work         { return q.works[0] }
func (q *opQueue) tail() *Work         { return q.works[len(q.works)-1] }
func (q *opQueue) isHead(w *Work) bool { return len(q.works) > 0 && q.works[0] == w }
func (q *opQueue) push(w *Work)        { q.works = append(q.works, w) }

// all returns the operations, oldest first. The slice is valid until the queue changes.
func (q *opQueue) all() []*Work { return q.works }

// awaitsStream reports whether the oldest operation still waits for its caller's GPU stream.
func (q *opQueue) awaitsStream() bool { return len(q.works) > 0 && q.works[0].op.AwaitsStream() }

// firstPair returns the oldest operation that belongs to a Pair, or nil.
func (q *opQueue) firstPair() *Work {
	for _, w := range q.works {
		if w.pair != nil {
			return w
		}
	}
	return nil
}

// behindPair reports whether w is no pair, and cannot complete before the program has completed one.
func (q *opQueue) behindPair(w *Work) bool {
	return w.pair == nil && !q.empty() && q.head().pair != nil
}

// pop removes the oldest operation. It shifts the others, so that push keeps using the same array.
func (q *opQueue) pop() {
	copy(q.works, q.works[1:])
	q.works[len(q.works)-1] = nil
	q.works = q.works[:len(q.works)-1]
}

// removeIf calls f for each operation, oldest first, and removes those for which it returns true.
func (q *opQueue) removeIf(f func(*Work) bool) { q.works = slices.DeleteFunc(q.works, f) }

// recycleWork resets a Work that is no longer referenced, and keeps it for reuseWork.
func (q *opQueue) recycleWork(w *Work) {
	w.recycle()
	q.freeWorks = append(q.freeWorks, w)
}

// reuseWork returns a recycled Work, or nil.
func (q *opQueue) reuseWork() (w *Work) {
	if n := len(q.freeWorks); n > 0 {
		w, q.freeWorks = q.freeWorks[n-1], q.freeWorks[:n-1]
	}
	return w
}

// recyclePair keeps a Pair that has succeeded for reusePair.
func (q *opQueue) recyclePair(p *Pair) { q.freePairs = append(q.freePairs, p) }

// reusePair returns a recycled Pair, which the caller must reset, or nil.
func (q *opQueue) reusePair() (p *Pair) {
	if n := len(q.freePairs); n > 0 {
		p, q.freePairs = q.freePairs[n-1], q.freePairs[:n-1]
	}
	return p
}
