package pg

import (
	"slices"
	"sync/atomic"
)

// opQueue numbers a group's operations, and holds those that were issued and have not ended, in the order of their numbers. It also
// keeps ended ones for reuse, so that a blocking operation allocates nothing.
//
// It belongs to the holder of the progress lock. Other goroutines may call only issued.
type opQueue struct {
	seq       uint64        // of the last operation issued
	published atomic.Uint64 // a copy of seq for other goroutines
	works     []*Work       // oldest first

	freeWorks     freeList[Work]
	freeExchanges freeList[exchange]
	freePairs     freeList[Pair]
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

// firstExchange returns the oldest exchange, or nil.
func (q *opQueue) firstExchange() *Work {
	for _, w := range q.works {
		if w.exchange != nil {
			return w
		}
	}
	return nil
}

// behindExchange reports whether w is no exchange, and cannot complete before the program has completed one.
func (q *opQueue) behindExchange(w *Work) bool {
	return w.exchange == nil && !q.empty() && q.head().exchange != nil
}

// pop removes the oldest operation. It shifts the others, so that push keeps using the same array.
func (q *opQueue) pop() {
	copy(q.works, q.works[1:])
	q.works[len(q.works)-1] = nil
	q.works = q.works[:len(q.works)-1]
}

// removeIf calls f for each operation, oldest first, and removes those for which it returns true.
func (q *opQueue) removeIf(f func(*Work) bool) { q.works = slices.DeleteFunc(q.works, f) }

// recycleWork resets a Work that is no longer referenced, and keeps it for reuse.
func (q *opQueue) recycleWork(w *Work) {
	w.recycle()
	q.freeWorks.put(w)
}

// freeList keeps objects for reuse.
type freeList[T any] []*T

func (l *freeList[T]) put(x *T) { *l = append(*l, x) }

// take returns the newest object, or nil.
func (l *freeList[T]) take() (x *T) {
	if n := len(*l); n > 0 {
		x, *l = (*l)[n-1], (*l)[:n-1]
	}
	return x
}
