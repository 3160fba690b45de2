package host

import "sync/atomic"

// Begin and Recheck provide the memory ordering of a seqlock, whose mark is an atomic word and whose payload is accessed with plain loads
// and stores. On amd64 any atomic access is enough. On arm64 an atomic Store is only a release and an atomic Load only an acquire, which
// allows two harmful reorderings. A payload store may become visible before the writer's opening Store, and a payload load may happen after
// the reader's second Load of the mark. Begin prevents the first, and Recheck the second. The writer's closing Store and the reader's first
// Load need no fence.

// Begin stores a writer's opening mark and returns the previous value. No later store becomes visible before the mark. This relies on a
// release followed by an acquire, which no processor reorders, whether Swap is one instruction or a loop.
func Begin(w *atomic.Uint64, mark uint64) (was uint64) {
	was = w.Swap(mark)
	w.Load()
	return was
}

// Recheck loads the mark again, ordered after all of the reader's plain loads. The atomic addition to a private word is a release, so
// earlier loads cannot move after it. The Load is an acquire, so it cannot move before that release.
func Recheck(w interface{ Load() uint64 }) uint64 {
	var fence atomic.Uint32
	fence.Add(1)
	return w.Load()
}
