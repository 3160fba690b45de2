package rma

import (
	"sync"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
)

// Relay carries the grant and bounce requests of RDMA lanes to a peer faster than their control connections do. It must lose no message
// while the peer lives. Its methods must not block, and must copy their arguments.
type Relay interface {
	// Ask makes the peer call Server.Ask. If it returns false, the control connection is used instead.
	Ask(lane uint64, request []byte) bool
	// Reply makes the peer call Remote.Answer.
	Reply(lane uint64, answer []byte)
}

// SetRelay sets the Relay for the Remote's lanes. It must be called before the Remote is used.
func (r *Remote) SetRelay(relay Relay) { r.relay = relay }

// Answer copies a relayed answer and passes it to its lane.
func (r *Remote) Answer(lane uint64, answer []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.pool.lanes {
		if x, ok := l.carrier.(*railLane); ok && x.conn.id == lane && x.asked.CompareAndSwap(true, false) {
			x.answer = append(x.answer[:0], answer...)
			x.relayed <- x.answer
		}
	}
}

// ask is like call, but uses the Relay if it can. It is for grant and bounce requests.
func (l *railLane) ask() (codec.Decoder, error) {
	if relay := l.remote.relay; relay != nil {
		l.asked.Store(true)
		if relay.Ask(l.conn.id, l.conn.control.out[controlHeader:]) {
			return l.await(l.relayed)
		}
		l.asked.Store(false)
	}
	return l.call()
}

// Ask copies a lane's relayed request, and answers it on another goroutine. If the lane has ended here, there is no answer, and the
// initiator learns of the end from its control connection.
func (s *Server) Ask(lane uint64, request []byte, relay Relay) {
	s.mu.Lock()
	x, ok := s.sessions[lane].(*railSession)
	s.mu.Unlock()
	if ok {
		x.relayed.ask(x, lane, request, relay)
	}
}

// relayedGrants answers a session's relayed requests, one at a time, on its own goroutine. Pinning memory would block the goroutine that
// delivers them for too long.
type relayedGrants struct {
	mu      sync.Mutex
	request []byte
	open    bool
	ended   bool
	work    chan struct{} // nil until the first request
	worker  sync.WaitGroup
}

func (g *relayedGrants) ask(x *railSession, lane uint64, request []byte, relay Relay) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ended || g.open {
		return
	}
	if g.work == nil {
		g.work = make(chan struct{}, 1)
		g.worker.Go(func() {
			defer bug.Caught()
			g.serve(x, lane, relay)
		})
	}
	g.request, g.open = append(g.request[:0], request...), true
	g.work <- struct{}{}
}

func (g *relayedGrants) serve(x *railSession, lane uint64, relay Relay) {
	var d codec.Decoder
	var answer codec.Encoder
	for range g.work {
		d, answer = codec.Decoder{Rest: g.request}, answer[:0]
		if len(d.Rest) == 0 || d.Rest[0] != controlGrant && d.Rest[0] != controlLocate && d.Rest[0] != controlBounce || x.answer(&d, &answer) != nil {
			abort(x.control.conn)
			return
		}
		g.mu.Lock()
		g.open = false
		g.mu.Unlock()
		relay.Reply(lane, answer)
	}
}

// end stops the worker, and waits for the request that it is answering.
func (g *relayedGrants) end() {
	g.mu.Lock()
	g.ended = true
	if g.work != nil {
		close(g.work)
	}
	g.mu.Unlock()
	g.worker.Wait()
}
