package tcpproto

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/sockstate"
)

// window is the number of requests sent before their answers are read. The headers and statuses of a window fit in the
// smallest socket buffer, so neither side can block the other.
const window = 128

// Request moves len(Local) bytes, at least one, between local memory and an address in the peer.
type Request struct {
	Addr  uint64
	Local []byte
	GPU   *gpu.Device // the GPU that holds Local, or nil for host memory
}

// Initiator reads and writes through one peer's data port. A batch is pipelined on one connection, which is kept for the next
// batch. It is safe for concurrent use.
type Initiator struct {
	addr     string
	version2 bool
	lanes    chan struct{} // holds a token for each running batch

	mu      sync.Mutex
	idle    []*net.TCPConn
	closed  bool
	busy    map[*net.TCPConn]*sockstate.Probe // the connections of running batches; Silence makes the probes
	running int                               // the calls of Transfer
	heard   time.Time                         // when the peer's present silence began
}

// NewInitiator returns an initiator that opens at most lanes connections, when they are needed.
func NewInitiator(addr string, version, lanes int) *Initiator {
	return &Initiator{addr: addr, version2: version >= 2, lanes: make(chan struct{}, lanes), busy: map[*net.TCPConn]*sockstate.Probe{}}
}

// Close closes the idle connections. Running batches continue, and close their connections when they end.
func (i *Initiator) Close() {
	i.mu.Lock()
	defer i.mu.Unlock()
	for _, c := range i.idle {
		_ = c.Close()
	}
	i.idle, i.closed = nil, true
}

// Transfer returns nil when all bytes are in their destination. Local memory is never touched after it has returned. The error
// of a write wraps device.ErrMayLand once any of its bytes were sent.
func (i *Initiator) Transfer(ctx context.Context, op device.Op, requests []Request) error {
	i.count(1)
	defer i.count(-1)
	select {
	case i.lanes <- struct{}{}:
		defer func() { <-i.lanes }()
	case <-ctx.Done():
		return ctx.Err()
	}
	c, err := i.take(ctx)
	if err != nil {
		return err
	}
	i.track(c)
	abort := func() {
		_ = c.SetLinger(0) // discards what the kernel has not sent yet
		_ = c.Close()
	}
	stop := context.AfterFunc(ctx, abort)
	for part := range slices.Chunk(requests, window) {
		if err = exchange(c, op, i.version2, part); err != nil {
			break
		}
	}
	if err == nil && op == device.Write && !i.version2 && len(requests) > 0 {
		// Version 1 does not confirm writes, but it answers a read only after it has applied them.
		err = exchange(c, device.Read, false, []Request{{Addr: requests[len(requests)-1].Addr, Local: make([]byte, 1)}})
	}
	if stop() && err == nil {
		i.keep(c)
		return nil
	}
	abort()
	i.mu.Lock()
	delete(i.busy, c)
	i.mu.Unlock()
	if err != nil && ctx.Err() != nil {
		err = ctx.Err()
	}
	if err != nil && op == device.Write {
		err = fmt.Errorf("%w; %w", err, device.ErrMayLand)
	}
	return err
}

func (i *Initiator) take(ctx context.Context) (*net.TCPConn, error) {
	i.mu.Lock()
	if n := len(i.idle); n > 0 {
		defer i.mu.Unlock()
		c := i.idle[n-1]
		i.idle = i.idle[:n-1]
		return c, nil
	}
	i.mu.Unlock()
	return dial(ctx, i.addr)
}

// count adds to the number of running batches. The first of them starts the peer's clock.
func (i *Initiator) count(n int) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.running == 0 {
		i.heard = time.Now()
	}
	i.running += n
}

func (i *Initiator) track(c *net.TCPConn) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.busy[c] = nil
}

// Silence returns for how long the running batches have waited without a byte from the peer. It
// notices bytes only when it is called, so call it regularly.
func (i *Initiator) Silence() time.Duration {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.running == 0 {
		return 0
	}
	for c, probe := range i.busy {
		if probe == nil {
			probe = sockstate.New(c)
			probe.Progress() // what happened before does not count
			i.busy[c] = probe
		}
		if sending, receiving := probe.Progress(); sending || receiving {
			i.heard = time.Now()
		}
	}
	return time.Since(i.heard)
}

// keep takes back the connection of a batch that has succeeded.
func (i *Initiator) keep(c *net.TCPConn) {
	i.mu.Lock()
	defer i.mu.Unlock()
	delete(i.busy, c)
	i.heard = time.Now()
	if i.closed {
		_ = c.Close()
	} else {
		i.idle = append(i.idle, c)
	}
}

// exchange sends the requests in one vectored write, and reads their answers.
func exchange(c io.ReadWriter, op device.Op, version2 bool, requests []Request) error {
	headers, out := make([]byte, 0, len(requests)*headerBytes), make(net.Buffers, 0, 2*len(requests))
	for _, r := range requests {
		headers = header{uint64(len(r.Local)), r.Addr, op, version2}.append(headers)
		out = append(out, headers[len(headers)-headerBytes:])
		if op == device.Write && r.GPU == nil {
			out = append(out, r.Local)
		} else if op == device.Write {
			if _, err := out.WriteTo(c); err != nil {
				return err
			}
			if err := r.moveGPU(c, false); err != nil {
				return err
			}
		}
	}
	if _, err := out.WriteTo(c); err != nil {
		return err
	}
	var status [statusBytes]byte
	for _, r := range requests {
		var err error
		if version2 {
			if _, err = io.ReadFull(c, status[:]); err == nil {
				err = decodeStatus(&status)
			}
		}
		if err == nil && op == device.Read && r.GPU != nil {
			err = r.moveGPU(c, true)
		} else if err == nil && op == device.Read {
			_, err = io.ReadFull(c, r.Local)
		}
		if err != nil {
			return fmt.Errorf("%d bytes at %#x: %w", len(r.Local), r.Addr, err)
		}
	}
	return nil
}
