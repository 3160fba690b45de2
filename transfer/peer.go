package transfer

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rma"
)

// Peer is a connection to the engine of another process, or to this engine itself. It is safe for concurrent use. Once that process has
// ended, every call fails with ErrPeerLost. Call Engine.Connect again to reach a restarted peer.
type Peer struct {
	engine *Engine
	key    string // the name or address that was passed to Connect
	link   *peernet.Peer
	remote device.Remote

	ctx      context.Context // its cause says why the peer has ended
	end      context.CancelCauseFunc
	timedOut atomic.Bool  // a call has timed out, so the next Connect resolves the name again
	lookedUp atomic.Int64 // host.Nanotime when the metadata service was last asked; 0 without one

	counters peerCounters

	mu    sync.Mutex
	spare []*job
}

func newPeer(e *Engine, key string, link *peernet.Peer) *Peer {
	p := &Peer{engine: e, key: key, link: link, remote: link.Remote()}
	p.ctx, p.end = context.WithCancelCause(e.ctx)
	return p
}

// Name returns the name that the peer has given itself.
func (p *Peer) Name() string { return p.link.Address().Name }

// Transport names how data moves: "cma" (one copy within a host), "shm" (two copies), "rdma", "tcp", "tls" or "local". Before the first batch
// it is a prediction.
func (p *Peer) Transport() string { return p.remote.Caps().Name }

// PathStatus describes one network path to a peer.
type PathStatus struct {
	Name          string // a socket's address, or a pair of RDMA ports such as "mlx5_0 -> mlx5_0"
	Transport     string // as Peer.Transport, or "cuda" for GPU peer copies; empty if the path was never used
	Connections   int
	Read, Written uint64 // payload bytes
	Err           error  // why it has no connection, if it has failed
}

// Paths describes the network paths to the peer. RDMA paths appear only after the first batch.
func (p *Peer) Paths() (paths []PathStatus) {
	for _, x := range p.stats().Paths {
		paths = append(paths, PathStatus(x))
	}
	return paths
}

// Regions asks the peer for its listed regions, in the order of their registration.
func (p *Peer) Regions(ctx context.Context) (list []RegionInfo, err error) {
	b, err := p.call(ctx, methodRegions, nil)
	if err == nil {
		list, err = parseListing(b)
	}
	if err != nil {
		return nil, fmt.Errorf("transfer: list the regions of %s: %w", p.key, err)
	}
	return list, nil
}

// Close closes the connections to the peer, for all callers that share it. Its batches fail with ErrClosed. A peer whose process ends
// is closed automatically.
func (p *Peer) Close() error {
	p.end(ErrClosed)
	return p.link.Close()
}

func (p *Peer) call(ctx context.Context, method uint16, request []byte) ([]byte, error) {
	if p.ctx.Err() != nil {
		return nil, context.Cause(p.ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, p.engine.settings.Timeout)
	defer cancel()
	b, err := p.link.Call(ctx, method, request)
	if err != nil {
		return nil, p.note(classify(ctx, err))
	}
	return b, nil
}

// silence implements engineport.Silence. This engine itself is never silent.
func (p *Peer) silence(op Op) (d time.Duration, waiting bool) {
	if r, ok := p.remote.(*rma.Remote); ok {
		return r.Silence(op)
	}
	return 0, false
}

// note updates the peer's state after an error, and returns the error.
func (p *Peer) note(err error) error {
	switch {
	case errors.Is(err, ErrPeerLost):
		p.end(ErrPeerLost)
	case errors.Is(err, ErrTimeout):
		p.timedOut.Store(true)
	}
	return err
}

// classify wraps an error from a lower layer so that it also matches the corresponding error of this package.
func classify(ctx context.Context, err error) error {
	switch {
	case errors.Is(err, ErrProtocol), errors.Is(err, peernet.ErrSecret):
		return err
	case errors.Is(err, device.ErrLost), errors.Is(err, peernet.ErrAbsent):
		return classified{err, ErrPeerLost}
	case errors.Is(err, device.ErrClosed), context.Cause(ctx) == ErrClosed:
		return classified{err, ErrClosed}
	case errors.Is(err, context.DeadlineExceeded), ctx.Err() == context.DeadlineExceeded:
		return classified{err, ErrTimeout}
	case errors.Is(err, context.Canceled):
		return classified{err, ErrCanceled}
	case errors.As(err, new(*net.OpError)):
		return classified{err, ErrUnreachable}
	}
	return err
}

// contextError returns an error for a done ctx that matches both ctx.Err() and ErrTimeout or ErrCanceled.
func contextError(ctx context.Context) error {
	if ctx.Err() == context.DeadlineExceeded {
		return classified{ErrTimeout, ctx.Err()}
	}
	return classified{ErrCanceled, ctx.Err()}
}
