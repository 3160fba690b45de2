package host

import (
	"sync"
	"time"
)

// allowance is how much memory this process may commit before it checks the free memory again. That check takes longer than committing the
// memory of a small group.
var allowance struct {
	sync.Mutex
	bytes   uint64
	granted time.Time
}

// hasMemory reports whether need bytes are free. The caller is about to commit next of them. If they are not free, hasMemory also returns
// how many bytes are, and whether the host or a cgroup sets that limit.
func hasMemory(need, next uint64) (ok bool, free uint64, what string) {
	a := &allowance
	a.Lock()
	ok = need <= a.bytes && time.Since(a.granted) < time.Second
	if ok {
		a.bytes -= next
	}
	a.Unlock()
	if ok {
		return true, 0, ""
	}
	free, what, err := FreeMemory()
	if err != nil {
		return true, 0, ""
	}
	if need+headroom > free {
		return false, free, what
	}
	a.Lock()
	defer a.Unlock()
	a.bytes, a.granted = min((free-need-headroom)/128, 32<<20), time.Now() // a small share, because other ranks commit too
	return true, 0, ""
}
