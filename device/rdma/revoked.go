package rdma

import "slices"

// grant is what a remote key gives access to.
type grant struct{ key, start, length uint64 }

// revokedKeys remembers the latest grants that have ended. It serves providers that choose keys themselves and name memory by its
// virtual address, where a stale request would be accepted if its key came back for the same memory.
type revokedKeys struct {
	grants [1024]grant
	next   int
}

// maxKeyTries bounds the registrations that are made in search of a fresh key.
const maxKeyTries = 8

func (r *revokedKeys) add(g grant) {
	r.grants[r.next] = g
	r.next = (r.next + 1) % len(r.grants)
}

// revives reports whether g would accept a request that was meant for an ended grant.
func (r *revokedKeys) revives(g grant) bool {
	return slices.ContainsFunc(r.grants[:], func(old grant) bool {
		return old.key == g.key && old.start < g.start+g.length && g.start < old.start+old.length
	})
}

// freshKey registers until the result is not stale, or maxKeyTries times. It holds the stale ones meanwhile, so that their keys are taken.
func freshKey[R any](register func() (R, error), stale func(R) bool, release func(R)) (R, error) {
	for try := 1; ; try++ {
		r, err := register()
		if err != nil || try == maxKeyTries || !stale(r) {
			return r, err
		}
		defer release(r)
	}
}
