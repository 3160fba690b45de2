package rma

import (
	"crypto/rand"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// Server gives peers access to the regions of a table.
type Server struct {
	table     *region.Table
	options   Options
	exports   exports
	lent      lent
	offered   mappings    // mappings of the local memory that initiators have offered
	gpuFailed atomic.Bool // a GPU copy has failed, and the failure was logged
	faulted   atomic.Bool // the kernel could not access a region, so sessions now check the memory of each request

	mu       sync.Mutex
	sessions map[uint64]fencer // by lane id
	closed   bool
}

// fencer is the target's end of a lane.
type fencer interface {
	// fence ends the lane. When it returns, the lane touches no region any more.
	fence()
}

// NewServer returns a server for the regions of t.
func NewServer(t *region.Table, o Options) *Server {
	if o.Rails != nil {
		o.Rails.Attach(t)
	}
	s := &Server{table: t, options: o.withDefaults(), sessions: map[uint64]fencer{}}
	t.OnRevoke(s.exports.revoke)
	t.OnRevoke(s.lent.revoke)
	t.OnRekey(s.endGrants)
	return s
}

// Counters are the payload bytes that a peer has read from and written into this process. RDMA, and reads in one copy, are not seen here.
type Counters struct{ Read, Written atomic.Uint64 }

// Serve answers the requests on an authenticated connection until it ends, and closes it.
func (s *Server) Serve(c net.Conn) { s.ServeCounted(c, new(Counters)) }

// ServeCounted is Serve, and adds what the connection moves to counters.
func (s *Server) ServeCounted(c net.Conn, counters *Counters) {
	defer c.Close()
	if err := s.serve(c, counters); errors.Is(err, errCorrupt) {
		s.options.Log.Warn("dropping a transfer connection", "from", c.RemoteAddr().String(), "error", err)
	}
}

func (s *Server) serve(c net.Conn, counters *Counters) error {
	_ = c.SetDeadline(time.Now().Add(setupTimeout))
	theirs, err := readHello(c)
	switch {
	case errors.Is(err, device.ErrLost): // the versions differ, so answer to tell the initiator ours
		_, _ = c.Write(hello{}.encode())
		return err
	case err != nil:
		return err
	}
	// Each session is added before its id is sent, so that a fence for that id always finds it.
	var id [8]byte
	_, _ = rand.Read(id[:])
	if theirs.flags&(flagMap|flagOffer) != 0 {
		return s.serveMapping(c, theirs, le.Uint64(id[:]))
	}
	if socket, ok := c.(*net.UnixConn); ok && theirs.flags&flagPeer != 0 {
		x := newPeerSession(s, socket, counters)
		if !s.add(le.Uint64(id[:]), x) {
			return device.ErrClosed
		}
		defer x.free()
		defer s.end(le.Uint64(id[:]))
		return x.run(le.Uint64(id[:]))
	}
	if theirs.flags&flagRails != 0 {
		x := &railSession{server: s, control: control{conn: c, near: theirs.flags&flagNear != 0}}
		x.gate = newWriteGate(c)
		x.grantee = rails.Grantee{Lane: le.Uint64(id[:]), Bounces: theirs.flags&flagBounce != 0}
		if !s.add(le.Uint64(id[:]), x) {
			return device.ErrClosed
		}
		defer s.end(le.Uint64(id[:]))
		return x.run(le.Uint64(id[:]), rails.Need(theirs.words[1]))
	}
	x := &session{server: s, socket: c, counters: counters, initiator: theirs.words[2], gate: newWriteGate(c)}
	if !s.add(le.Uint64(id[:]), x) {
		return device.ErrClosed
	}
	defer s.end(le.Uint64(id[:]))
	conn, err := acceptLane(c, theirs, le.Uint64(id[:]), s.table, s.options)
	if err != nil {
		return err
	}
	defer conn.pipe.free()
	defer conn.pipe.close()
	err = x.run(conn)
	if errors.Is(err, syscall.EFAULT) && !s.faulted.Swap(true) { // the initiator repeats the slice, and then gets statusFault
		s.options.Log.Error("a registered region is not accessible; unregister memory before freeing it", "error", err)
	}
	return err
}

// gpuStatus returns the status for the outcome of a copy by a GPU of this process, and logs the first failure.
func (s *Server) gpuStatus(err error) status {
	if err == nil {
		return statusOK
	}
	if !s.gpuFailed.Swap(true) {
		s.options.Log.Error("cannot serve GPU memory to peers", "error", err)
	}
	return statusGPU
}

func (s *Server) add(id uint64, x fencer) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		s.sessions[id] = x
	}
	return !s.closed
}

// fence ends a lane whose initiator has left writes unfinished. When it returns, the lane touches no region any more.
func (s *Server) fence(id uint64) {
	s.end(id)
	s.options.Rails.Fence(id)
}

// endGrants closes the RDMA connections that hold a grant for k after Rekey. Their grants would otherwise keep working, because Rekey keeps
// the region's registrations.
func (s *Server) endGrants(k, _ device.Key) {
	s.mu.Lock()
	all := slices.Collect(maps.Values(s.sessions))
	s.mu.Unlock()
	for _, session := range all {
		if x, ok := session.(*railSession); ok && x.holds(k) {
			x.fence()
		}
	}
}

// end closes the target's end of a lane, and forgets it.
func (s *Server) end(id uint64) {
	s.mu.Lock()
	x := s.sessions[id]
	s.mu.Unlock()
	if x == nil {
		return
	}
	x.fence()
	s.mu.Lock()
	delete(s.sessions, id)
	s.mu.Unlock()
}

// Close ends all connections. When it returns, the server touches no region any more.
func (s *Server) Close() {
	s.mu.Lock()
	s.closed = true
	for _, x := range s.sessions {
		x.fence()
	}
	s.mu.Unlock()
	s.options.Rails.FenceAll()
}
