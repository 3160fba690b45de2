package rma

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/region"
)

// This file sets mappings up (mapped.go). An initiator asks for the regions that it reads, and offers the memory that it writes
// from. Both happen in the background, while the first slices move in another way.

const (
	// maxMappings bounds the descriptors that a Remote takes for leases, on each side.
	maxMappings = 32
	// mappingRetry is the time after which a mapping that has failed is tried again.
	mappingRetry = 30 * time.Second
)

var errNotMappable = fmt.Errorf("only a region in shared memory on this host can be mapped: %w", errors.ErrUnsupported)

// Map implements device.Remote.
func (r *Remote) Map(ctx context.Context, key device.Key) ([]byte, func(), error) {
	m, err := r.mapRegion(ctx, key)
	if err != nil {
		return nil, nil, err
	}
	_ = m.socket.Close()
	return m.bytes, func() { _ = m.segment.Close() }, nil
}

// greet opens a connection for a mapping, and returns the target's answer. The socket has the deadline of a setup.
func (r *Remote) greet(ctx context.Context, h hello) (*net.UnixConn, hello, error) {
	if r.route.SameHost == nil {
		return nil, h, errNotMappable
	}
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	c, err := r.route.SameHost.Dial(ctx)
	if err != nil {
		return nil, h, err
	}
	defer context.AfterFunc(ctx, func() { _ = c.Close() })()
	socket, ok := c.(*net.UnixConn)
	if !ok {
		_ = c.Close()
		return nil, h, errNotMappable
	}
	answer, err := exchange(c, h)
	switch {
	case err != nil:
		err = errors.Join(ctx.Err(), err)
	case answer.status == statusFault || answer.words[0] > answer.words[1]:
		err = errNotMappable
	case answer.status == statusOK:
		return socket, answer, nil
	default:
		err = statusErrors[answer.status]
	}
	_ = c.Close()
	return nil, h, err
}

func (r *Remote) mapRegion(ctx context.Context, key device.Key) (*mapping, error) {
	socket, answer, err := r.greet(ctx, hello{flags: flagMap, words: [4]uint64{key.ID, key.Secret}})
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, lease{socket}.fence)()
	m, err := receiveMapping(socket, answer.words[0], answer.words[1])
	if err != nil {
		_ = socket.Close()
		return nil, err
	}
	m.key = key
	return m, nil
}

// leased names what a Remote has or is getting a lease for: a region of the target, or local memory.
type leased struct {
	key   device.Key
	local *region.Memory
}

// share has a region mapped here, or local memory mapped by the target, unless that is under way or has just failed.
func (r *Remote) share(what leased) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil && !r.sharing[what] && len(r.sharing) < maxMappings {
		r.startSharing(what)
	}
}

func (r *Remote) startSharing(what leased) {
	r.sharing[what] = true
	r.pool.goroutines.Go(func() {
		defer bug.Caught()
		ctx := r.pool.ctx
		if err := r.holdLease(ctx, what); err != nil && ctx.Err() == nil {
			r.options.Log.Debug("cannot map memory; copying it in another way", "peer", r.route.Peer, "error", err)
			select {
			case <-time.After(mappingRetry):
			case <-ctx.Done():
			}
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.sharing, what)
	})
}

// holdLease sets a mapping up, and returns when it has ended.
func (r *Remote) holdLease(ctx context.Context, what leased) error {
	if what.local != nil {
		return r.offer(ctx, what.local)
	}
	m, err := r.mapRegion(ctx, what.key)
	if err != nil {
		return err
	}
	defer m.socket.Close()
	defer context.AfterFunc(ctx, lease{m.socket}.fence)()
	r.mappings.keep(m)
	return nil
}

func (r *Remote) offer(ctx context.Context, memory *region.Memory) error {
	size, page := uint64(len(memory.Bytes)), uint64(os.Getpagesize())
	socket, _, err := r.greet(ctx, hello{flags: flagOffer, words: [4]uint64{size, (size + page - 1) / page * page, r.id, cma.Addr(memory.Bytes)}})
	if err != nil {
		return err
	}
	defer socket.Close()
	defer context.AfterFunc(ctx, lease{socket}.fence)()
	fd, forget, err := memory.Lend(lease{socket}.fence)
	if err != nil {
		return nil // it has been freed
	}
	defer forget()
	err = sendFile(socket, fd)
	_ = unix.Close(fd)
	if err == nil {
		_, err = readHello(socket) // the target has mapped it
	}
	if err == nil {
		lease{socket}.await()
	}
	return err
}

// lent is the leases on the regions of a server.
type lent struct {
	mu     sync.Mutex
	leases map[lease]device.Key
}

func (x *lent) add(l lease, key device.Key) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.leases == nil {
		x.leases = map[lease]device.Key{}
	}
	x.leases[l] = key
}

func (x *lent) remove(l lease) {
	x.mu.Lock()
	defer x.mu.Unlock()
	delete(x.leases, l)
}

func (x *lent) revoke(key device.Key) {
	if !region.Mappable(key) {
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	for l, k := range x.leases {
		if k == key {
			l.fence()
		}
	}
}

// serveMapping answers a request for a mapping or an offer of one, and returns when its lease has ended.
func (s *Server) serveMapping(c net.Conn, theirs hello, id uint64) error {
	socket, sameHost := c.(*net.UnixConn)
	if !sameHost {
		_, err := c.Write(hello{status: statusFault}.encode())
		return err
	}
	if !s.add(id, lease{socket}) {
		return device.ErrClosed
	}
	defer s.end(id)
	if theirs.flags&flagOffer != 0 {
		return s.acceptOffer(socket, theirs)
	}
	return s.lend(socket, device.Key{ID: theirs.words[0], Secret: theirs.words[1]})
}

func (s *Server) lend(socket *net.UnixConn, key device.Key) error {
	fd, fileSize := -1, int64(0)
	s.table.RLock()
	span, err := s.table.Span(key)
	if err == nil && !span.Shared {
		err = errNotMappable
	}
	if err == nil {
		fd, fileSize, err = reopenReadOnly(span.FD)
	}
	s.lent.add(lease{socket}, key) // before the key can be revoked
	s.table.RUnlock()
	defer s.lent.remove(lease{socket})
	if err != nil {
		_, err = socket.Write(hello{status: statusOf(err)}.encode())
		return err
	}
	_, err = socket.Write(hello{words: [4]uint64{uint64(len(span.Bytes)), uint64(fileSize)}}.encode())
	if err == nil {
		err = sendFile(socket, fd)
	}
	_ = unix.Close(fd)
	if err == nil {
		lease{socket}.await()
	}
	return err
}

func (s *Server) acceptOffer(socket *net.UnixConn, theirs hello) error {
	size, fileSize, initiator := theirs.words[0], theirs.words[1], theirs.words[2]
	if size > fileSize || initiator == 0 {
		return fmt.Errorf("%w: a malformed offer of memory", errCorrupt)
	}
	if _, err := socket.Write(hello{}.encode()); err != nil {
		return err
	}
	m, err := receiveMapping(socket, size, fileSize)
	if err != nil {
		return err
	}
	m.initiator, m.addr = initiator, theirs.words[3]
	_, err = socket.Write(hello{}.encode())
	s.offered.keep(m)
	return err
}
