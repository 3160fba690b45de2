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

// This file sets up the mappings of mapped.go. An initiator asks to map the regions that it reads, and offers the target a mapping of the
// memory that it writes from. Both happen in the background, while the first slices use another method.

const (
	// maxMappings limits the leases of a Remote. Each uses a descriptor on both sides.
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

// greet opens a connection for a mapping, sends h, and returns the target's hello. The socket still has the setupTimeout deadline.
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

// leased identifies the memory of a lease: either a region of the target, or local memory.
type leased struct {
	key   device.Key
	local *region.Memory
}

// share starts to map a target's region here, or to have the target map local memory. It does nothing if that mapping exists, is being set
// up, or has failed recently.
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

// holdLease sets up a mapping, and returns when its lease has ended.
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
		return nil // the memory has been freed
	}
	defer forget()
	err = sendFile(socket, fd)
	_ = unix.Close(fd)
	if err == nil {
		_, err = readHello(socket) // this hello confirms that the target has mapped it
	}
	if err == nil {
		lease{socket}.await()
	}
	return err
}

// lent tracks the leases on a server's regions, so that revoking a key can end them.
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
	s.lent.add(lease{socket}, key) // add it under the table's lock, so that a revocation cannot miss it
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
