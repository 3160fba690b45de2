package rdma

import "slices"

// grant is a remote key with the address range to which it gives access.
type grant struct{ key, start, length uint64 }

// revokedKeys remembers the most recently revoked grants. It is for providers that choose keys themselves and address memory by its virtual
// address. Such a provider would accept a stale request if it reused the key for the same memory.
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

// revives reports whether g would accept a request that was meant for a revoked grant.
func (r *revokedKeys) revives(g grant) bool {
	return slices.ContainsFunc(r.grants[:], func(old grant) bool {
		return old.key == g.key && old.start < g.start+g.length && g.start < old.start+old.length
	})
}

// freshKey calls register until the result is not stale, at most maxKeyTries times. It holds the stale registrations until it returns, so
// that the provider cannot offer their keys again.
func freshKey[R any](register func() (R, error), stale func(R) bool, release func(R)) (R, error) {
	for try := 1; ; try++ {
		r, err := register()
		if err != nil || try == maxKeyTries || !stale(r) {
			return r, err
		}
		defer release(r)
	}
}
