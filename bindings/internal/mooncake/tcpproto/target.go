package tcpproto

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/transport/region"
)

const (
	maxConnections = 16384            // Mooncake may open one for each entry of a batch
	stallTimeout   = 30 * time.Second // for a request that makes no progress; an idle connection has no limit
	maxSyscall     = 1 << 20          // the most bytes moved by one system call, which holds the table's lock
)

// Owner is the engine that a Target serves. Its methods are called concurrently.
type Owner interface {
	// Segment describes the engine to a peer that has reached it at the address local.
	Segment(local net.Addr) Segment
	// Locate finds the registered buffer that contains a range.
	Locate(addr, size uint64) (key device.Key, offset uint64, ok bool)
	// Notified queues a notification for the program, or returns an error to refuse it.
	Notified(Notification) error
}

// Target serves the handshake and data ports. It touches registered memory only under the table's lock, in non-blocking system calls and
// GPU copies. No write can therefore arrive after a key is revoked, and a stalled peer cannot delay the revocation.
type Target struct {
	owner   Owner
	table   *region.Table
	data    net.Listener
	log     *slog.Logger
	stall   time.Duration
	serving sync.WaitGroup

	mu    sync.Mutex
	conns map[net.Conn]bool // nil after Close
}

// NewTarget starts serving the data port on a TCP listener, which Close closes. The keys that owner returns must be keys of table.
func NewTarget(owner Owner, table *region.Table, data net.Listener, log *slog.Logger) *Target {
	t := &Target{owner: owner, table: table, data: data, log: log, stall: stallTimeout, conns: map[net.Conn]bool{}}
	t.serving.Go(t.accept)
	return t
}

// Close ends all connections, and returns when none of them can touch memory any more.
func (t *Target) Close() {
	_ = t.data.Close()
	t.mu.Lock()
	conns := t.conns
	t.conns = nil
	t.mu.Unlock()
	for c := range conns {
		_ = c.Close()
	}
	t.serving.Wait()
}

// ServeHandshake answers one connection to the handshake port, and closes it.
func (t *Target) ServeHandshake(c net.Conn) { t.serve(c, t.handshake) }

func (t *Target) accept() {
	defer bug.Caught()
	for failing := false; ; {
		c, err := t.data.Accept()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			if !failing {
				t.log.Warn("cannot accept connections of Mooncake peers; raise the limit on open files (ulimit -n)", "err", err)
			}
			time.Sleep(50 * time.Millisecond)
		default:
			fork.Accepted(c)
			go t.serve(c, t.requests)
		}
		failing = err != nil
	}
}

func (t *Target) serve(c net.Conn, handle func(net.Conn) error) {
	defer bug.Caught()
	defer c.Close()
	t.mu.Lock()
	if t.conns == nil || len(t.conns) >= maxConnections {
		t.mu.Unlock()
		return
	}
	t.conns[c] = true
	t.serving.Add(1)
	defer t.serving.Done()
	t.mu.Unlock()
	if err := handle(c); err != nil && !errors.Is(err, net.ErrClosed) {
		t.log.Warn("a request of a Mooncake peer failed", "peer", c.RemoteAddr(), "err", err)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.conns, c)
}

func (t *Target) handshake(c net.Conn) error {
	_ = c.SetDeadline(time.Now().Add(handshakeTimeout))
	kind, text, err := readFrame(c)
	if err == io.EOF { // a connection without a request, such as a health check
		return nil
	} else if err != nil {
		return err
	}
	return writeFrame(c, kind, answer(t.owner, c.LocalAddr(), kind, text))
}

// requests serves one connection to the data port until it ends or a request fails.
func (t *Target) requests(c net.Conn) error {
	raw, err := c.(syscall.Conn).SyscallConn()
	if err != nil {
		return err
	}
	var b [headerBytes]byte
	status := func(h header, code uint64) (err error) {
		if h.version2 {
			_ = c.SetWriteDeadline(time.Now().Add(t.stall))
			_, err = c.Write(binary.LittleEndian.AppendUint64(b[:0], code))
		}
		return err
	}
	for {
		_ = c.SetDeadline(time.Time{})
		if n, err := io.ReadFull(c, b[:]); n == 0 {
			return nil
		} else if err != nil {
			return err
		}
		h, err := decodeHeader(&b)
		if err != nil {
			return err
		}
		key, offset, ok := t.owner.Locate(h.addr, h.size)
		switch {
		case !ok || h.size == 0:
			if status(h, statusRejected) == nil && h.version2 { // drain the request, since closing with unread data could discard the status
				_ = c.SetReadDeadline(time.Now().Add(time.Second))
				_, _ = io.Copy(io.Discard, c)
			}
			err = ErrRejected
		case h.op == device.Write:
			if err = t.move(c, raw.Read, syscall.Read, key, offset, h.size, device.RemoteWrite); err == nil {
				err = status(h, statusOK)
			}
		default:
			if err = status(h, statusOK); err == nil {
				err = t.move(c, raw.Write, syscall.Write, key, offset, h.size, device.RemoteRead)
			}
		}
		if err != nil {
			return fmt.Errorf("%d bytes at %#x: %w", h.size, h.addr, err)
		}
	}
}

// move copies between the socket and a region. wait is the Read or Write method of the socket's RawConn, and call is the matching system
// call.
func (t *Target) move(c net.Conn, wait func(func(uintptr) bool) error, call func(int, []byte) (int, error),
	key device.Key, offset, size uint64, need device.Access) error {
	if d := t.gpuOf(key); d != nil {
		return t.moveGPU(c, d, key, offset, size, need)
	}
	var n int
	var failure error
	try := func(fd uintptr) bool {
		t.table.RLock()
		defer t.table.RUnlock()
		var b []byte
		b, failure = t.table.Resolve(key, offset, min(size, maxSyscall), need)
		if failure == nil {
			n, failure = call(int(fd), b)
		}
		return failure != syscall.EAGAIN
	}
	for size > 0 {
		_ = c.SetDeadline(time.Now().Add(t.stall))
		switch err := wait(try); {
		case err != nil:
			return err
		case failure == syscall.EINTR:
		case failure != nil:
			return failure
		case n == 0:
			return io.ErrUnexpectedEOF
		default:
			offset, size = offset+uint64(n), size-uint64(n)
		}
	}
	return nil
}
