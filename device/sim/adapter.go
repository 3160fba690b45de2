package sim

// Adapter is implemented by a Path that behaves as an RDMA connection does. A Remote on such a path follows two more rules:
//
//   - A refused request breaks the connection. It, and all other work under way, is sent again once there is a new one.
//   - A completion is reported some time after the bytes have landed.
//
// The Path itself decides the rest: that a stopped process can be read, and how long work for a dead one stays pending.
type Adapter interface {
	Path
	// Reconnect calls done when a broken connection has been replaced. It does not call done itself.
	Reconnect(done func())
	// Report calls done when a completion has reached the process. It does not call done itself.
	Report(done func())
}

// connection is the state of a Remote on an Adapter. The Remote's mutex guards it.
type connection struct {
	adapter Adapter // nil on any other Path
	number  int     // incremented each time the connection breaks
	broken  bool
	waiting []*post // the posts that wait for the next connection
}

// send starts a post, or holds it until there is a connection. It releases the mutex.
func (r *Remote) send(p *post) {
	p.connection = r.conn.number
	if r.conn.broken {
		r.conn.waiting = append(r.conn.waiting, p)
		r.mu.Unlock()
		return
	}
	r.mu.Unlock()
	r.path.Carry(true, p.sent, p.atOwner)
}

// interrupted reports whether the connection that carried a post has broken since.
func (r *Remote) interrupted(p *post) bool { return p.queue != nil && p.connection != r.conn.number }

// refuse breaks the connection because the owner refused p. p is sent again, and completes with its error on the next connection. refuse
// releases the mutex.
func (r *Remote) refuse(p *post) {
	r.conn.number++
	r.conn.broken, p.refused = true, true
	r.send(p)
	r.conn.adapter.Reconnect(func() {
		r.mu.Lock()
		waiting := r.conn.waiting
		r.conn.broken, r.conn.waiting = false, nil
		r.mu.Unlock()
		for _, p := range waiting {
			r.mu.Lock()
			r.send(p)
		}
	})
}
