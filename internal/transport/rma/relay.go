package rma

import (
	"sync"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
)

// Relay is a faster way to a peer than the control connections of its RDMA lanes, and carries their requests for grants and bounce
// buffers. It loses no message while the peer lives. Its methods do not block, and copy what they are given.
type Relay interface {
	// Ask has the peer call Server.Ask. If it reports false, the control connection is used.
	Ask(lane uint64, request []byte) bool
	// Reply has the peer call Remote.Answer.
	Reply(lane uint64, answer []byte)
}

// SetRelay is called before the Remote is used.
func (r *Remote) SetRelay(relay Relay) { r.relay = relay }

// Answer passes a relayed answer to its lane, and copies it.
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

// ask is call for a request for grants or about a bounce buffer.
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

// Ask has a lane's relayed request for grants answered by another goroutine, and copies it. If the lane has ended here, there is no
// answer: the initiator learns that from its control connection.
func (s *Server) Ask(lane uint64, request []byte, relay Relay) {
	s.mu.Lock()
	x, ok := s.sessions[lane].(*railSession)
	s.mu.Unlock()
	if ok {
		x.relayed.ask(x, lane, request, relay)
	}
}

// relayedGrants answers the relayed requests of a session, of which one is open at a time. Pinning takes too long for the goroutine
// that delivers them.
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

// end waits for the request that is being answered.
func (g *relayedGrants) end() {
	g.mu.Lock()
	if g.ended = true; g.work != nil {
		close(g.work)
	}
	g.mu.Unlock()
	g.worker.Wait()
}
