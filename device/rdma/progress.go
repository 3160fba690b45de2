//go:build linux && cgo

package rdma

import (
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/bug"
)

// progressInterval is how often idle endpoints are polled.
const progressInterval = time.Millisecond

// progress polls the endpoints of a domain for as long as there are any. With manual progress, a provider serves a peer's requests
// only during such calls, and EFA has no descriptor to wait on.
type progress struct {
	mu      sync.Mutex
	conns   []*fabricConn // replaced, never changed
	running bool
}

func (p *progress) add(c *fabricConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns = append(slices.Clip(p.conns), c)
	if !p.running {
		p.running = true
		go p.run()
	}
}

func (p *progress) remove(c *fabricConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns = slices.DeleteFunc(slices.Clone(p.conns), func(other *fabricConn) bool { return other == c })
}

func (p *progress) run() {
	defer bug.Caught()
	for ; ; time.Sleep(progressInterval) {
		p.mu.Lock()
		conns := p.conns
		p.running = len(conns) > 0
		p.mu.Unlock()
		if len(conns) == 0 {
			return
		}
		for _, c := range conns {
			if ready, _ := c.check(); ready {
				c.signal()
			}
		}
	}
}
