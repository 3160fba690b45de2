package rendezvous

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/base/keyfile"
)

const (
	helloTime       = 10 * time.Second // how long a client may take to send its handshake
	writeTime       = 30 * time.Second // how long a client may take to read an answer
	waitsPerConn    = 4096             // gets and waits of one connection that may be open at once
	maxDisconnected = 1024             // the number of disconnected clients whose last answer is kept
	torchSpace      = "/"              // torch's clients put this before each key, so our clients do too
)

// Server is an in-memory store that other processes reach over TCP. One port serves both serry's clients and those of torch's TCPStore
// (torch 2.13), and both see the same keys. Nothing is kept on disk, so the keys are lost when the server stops. There is no
// authentication, which torch's protocol lacks: listen on an address that only the world's hosts can reach.
type Server struct {
	listener net.Listener
	table    *table
	id       identity
	log      *slog.Logger
	tasks    sync.WaitGroup

	mu           sync.Mutex
	closed       bool
	conns        map[net.Conn]struct{}
	clients      map[identity]*clientState
	disconnected []identity // clients that have lost their last connection, oldest first; some may have reconnected
}

// clientState holds the answer to a client's last add or compare-and-set. If the client repeats that request over a new connection, it
// gets the same answer and the update is not applied twice. mu guards seq and answer.
type clientState struct {
	mu     sync.Mutex
	seq    uint64
	answer frame
	conns  int // guarded by Server.mu
}

// Listen starts a server on addr, "host:port". Port 0 selects a free port. Protocol errors of clients go to log, which may be nil.
func Listen(ctx context.Context, addr string, log *slog.Logger) (*Server, error) {
	fail := func(err error, hint string) error {
		return &Error{Store: "tcp://" + addr, Op: "listen", Err: err, Hint: hint}
	}
	if err := checkAddr(addr, 0); err != nil {
		return nil, fail(fmt.Errorf("%w: %w", ErrBadURL, err), "write host:port")
	}
	host, port, _ := net.SplitHostPort(addr)
	lc := net.ListenConfig{Control: fork.Control}
	l, err := lc.Listen(ctx, "tcp", addr)
	switch {
	case isInUse(err):
		return nil, fail(fmt.Errorf("port %s of %s is in use: %w", port, host, err),
			"another program, perhaps an earlier launcher, listens there: stop it, or choose another port (0 picks a free one)")
	case err != nil:
		return nil, fail(err, "the address must belong to this host")
	}
	keyfile.WarnOfPlainText(log)
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	s := &Server{
		listener: l, table: newTable(), log: log,
		conns: map[net.Conn]struct{}{}, clients: map[identity]*clientState{},
	}
	_, _ = rand.Read(s.id[:]) // never fails
	s.tasks.Go(s.accept)
	return s, nil
}

// Addr returns the address that the server listens on, "host:port".
func (s *Server) Addr() string { return s.listener.Addr().String() }

// URL returns the URL with which [Open] reaches the server.
func (s *Server) URL() string { return "tcp://" + s.Addr() }

// Store returns a handle for use in the server's own process. It needs no connection.
func (s *Server) Store() Store { return newLocal(s.URL(), s.table, torchSpace) }

// DeleteFunc deletes the keys for which del returns true. A launcher uses it before it restarts all ranks, so that they do not
// read what their predecessors wrote. del must not use the store.
func (s *Server) DeleteFunc(del func(key string) bool) {
	for _, key := range s.table.keys() {
		if del(strings.TrimPrefix(key, torchSpace)) {
			s.table.remove(key)
		}
	}
}

// Close ends the server and its connections, and returns when they have ended.
func (s *Server) Close() error {
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		return nil
	}
	s.closed = true
	for c := range s.conns {
		_ = c.Close()
	}
	s.mu.Unlock()
	err := s.listener.Close()
	s.tasks.Wait()
	return err
}

func (s *Server) accept() {
	defer bug.Caught()
	pause := time.Millisecond
	for {
		c, err := s.listener.Accept()
		if err != nil {
			s.mu.Lock()
			closed := s.closed
			s.mu.Unlock()
			if closed || errors.Is(err, net.ErrClosed) {
				return
			}
			s.log.Warn("rendezvous: cannot accept a connection", "addr", s.Addr(), "err", err)
			time.Sleep(pause) // descriptors may have run out, and be free again soon
			pause = min(2*pause, time.Second)
			continue
		}
		pause = time.Millisecond
		fork.Accepted(c)
		s.mu.Lock()
		if s.closed {
			s.mu.Unlock()
			_ = c.Close()
			return
		}
		s.conns[c] = struct{}{}
		s.tasks.Go(func() {
			defer bug.Caught()
			s.serve(c)
		})
		s.mu.Unlock()
	}
}

// serve answers one client until it leaves.
func (s *Server) serve(nc net.Conn) {
	c := &serverConn{server: s, conn: nc, in: bufio.NewReaderSize(nc, 16<<10), pending: map[uint32]func(){}}
	c.gone = make(chan struct{})
	err := c.serve()
	s.mu.Lock()
	closed := s.closed
	s.mu.Unlock()
	if err != nil && !closed && !errors.Is(err, io.EOF) && !errors.Is(err, syscall.ECONNRESET) {
		s.log.Warn("rendezvous: closed a connection", "peer", nc.RemoteAddr(), "err", err)
	}
	close(c.gone)
	_ = nc.Close()
	c.tasks.Wait()
	s.mu.Lock()
	delete(s.conns, nc)
	s.mu.Unlock()
}

// serverConn is the server's end of a connection in either protocol.
type serverConn struct {
	server *Server
	conn   net.Conn
	in     *bufio.Reader
	gone   chan struct{} // closed when the connection is over
	tasks  sync.WaitGroup

	out sync.Mutex // held while writing; locked before mu

	mu       sync.Mutex
	pending  map[uint32]func() // cancels each open get or wait, by ID
	lastWait uint32            // for torch's protocol: the ID of the latest entry in pending
}

func (c *serverConn) serve() error {
	if err := c.conn.SetReadDeadline(time.Now().Add(helloTime)); err != nil {
		return err
	}
	first, err := c.in.Peek(1)
	if err != nil {
		return err
	}
	switch first[0] {
	case wireMagic[0]:
		return c.serveNative()
	case torchValidate:
		return c.serveTorch()
	}
	_, _ = c.in.Peek(16)
	b, _ := c.in.Peek(c.in.Buffered())
	return fmt.Errorf("it began with %q, which is neither serry's protocol nor torch's", b[:min(len(b), 16)])
}

func (c *serverConn) write(b []byte) error {
	c.out.Lock()
	defer c.out.Unlock()
	return c.writeLocked(b)
}

func (c *serverConn) writeLocked(b []byte) error {
	if err := c.conn.SetWriteDeadline(time.Now().Add(writeTime)); err != nil {
		return err
	}
	_, err := c.conn.Write(b)
	return err
}

// answer sends b. On failure it closes the connection, so that the next read fails.
func (c *serverConn) answer(b []byte) {
	if err := c.write(b); err != nil {
		_ = c.conn.Close()
	}
}

func (c *serverConn) serveNative() error {
	var b [helloLen]byte
	if _, err := io.ReadFull(c.in, b[:]); err != nil {
		return unexpected(err)
	}
	h, err := parseHello(b[:])
	if err != nil {
		return err
	}
	if err := c.write(hello{version: wireVersion, id: c.server.id}.append(nil)); err != nil {
		return err
	}
	if h.version != wireVersion {
		return fmt.Errorf("it speaks version %d of serry's protocol, this server version %d", h.version, wireVersion)
	}
	if err := c.conn.SetReadDeadline(time.Time{}); err != nil {
		return err
	}
	t := c.server.addClient(h.id)
	defer c.server.removeClient(h.id, t)
	for {
		f, err := readFrame(c.in)
		if err != nil {
			return err
		}
		q, err := parseRequest(f.kind, f.body)
		if err != nil {
			return err
		}
		if f.kind == kindCancel {
			c.cancel(f.id)
			continue
		}
		c.handle(t, f, q)
	}
}

// handle executes one request. A get or wait for a missing key is answered later.
func (c *serverConn) handle(t *clientState, f frame, q request) {
	reply := func(k kind, body []byte) { c.answer(frame{f.id, k, body}.append(nil)) }
	fail := func(err error) { reply(kindFailed, failedBody(err)) }
	for i, k := range q.keys {
		if err := checkKey(k); err != nil {
			fail(err)
			return
		}
		q.keys[i] = torchSpace + k
	}
	if err := checkValue(q.value); err != nil {
		fail(err)
		return
	}
	switch f.kind {
	case kindSet:
		if err := c.server.table.set(q.keys[0], q.value); err != nil {
			fail(err)
			return
		}
		reply(kindDone, nil)
	case kindAdd, kindCAS:
		a := c.server.applyOnce(t, f.kind, q)
		reply(a.kind, a.body)
	case kindGet, kindWait:
		done := func() bool {
			if f.kind == kindWait {
				reply(kindDone, nil)
				return true
			}
			v, ok := c.server.table.get(q.keys[0])
			if err := checkValue(v); err != nil { // torch's append operation has no size limit, so the value may be too large for our client
				fail(err)
			} else if ok {
				reply(kindValue, v)
			}
			return ok // if the key has been deleted since, keep waiting
		}
		if !c.wait(f.id, q.keys, done) {
			fail(fmt.Errorf("%w: more than %d waits on one connection", ErrFull, waitsPerConn))
		}
	}
}

// wait calls done when all keys exist: at once if possible, and otherwise on another goroutine. If done returns false, a key was deleted
// meanwhile, and the wait continues. wait returns false if the connection has too many open waits.
func (c *serverConn) wait(id uint32, keys []string, done func() bool) bool {
	ready, giveUp := c.server.table.watch(keys, false)
	select {
	case <-ready:
		if done() {
			return true
		}
		ready, giveUp = c.server.table.watch(keys, false)
	default:
	}
	end := make(chan struct{})
	c.mu.Lock()
	if len(c.pending) >= waitsPerConn {
		c.mu.Unlock()
		giveUp()
		return false
	}
	c.pending[id] = sync.OnceFunc(func() { close(end) })
	c.mu.Unlock()
	c.tasks.Go(func() {
		defer bug.Caught()
		defer func() {
			giveUp()
			c.mu.Lock()
			delete(c.pending, id)
			c.mu.Unlock()
		}()
		for {
			select {
			case <-ready:
				if done() {
					return
				}
				ready, giveUp = c.server.table.watch(keys, false)
			case <-end:
				return
			case <-c.gone:
				return
			}
		}
	})
	return true
}

func (c *serverConn) cancel(id uint32) {
	c.mu.Lock()
	end := c.pending[id]
	c.mu.Unlock()
	if end != nil {
		end()
	}
}

// applyOnce executes an add or compare-and-set. If the request repeats the client's last one, it returns the saved answer instead.
func (s *Server) applyOnce(t *clientState, k kind, q request) frame {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q.seq == t.seq && q.seq > 0 {
		return t.answer
	}
	if q.seq <= t.seq {
		return frame{kind: kindFailed, body: failedBody(fmt.Errorf("%w: turn %d after %d", errBadFrame, q.seq, t.seq))}
	}
	var a frame
	if k == kindAdd {
		n, err := s.table.add(q.keys[0], q.delta)
		a = sumFrame(n, err)
	} else {
		v, ok, err := s.table.compareAndSet(q.keys[0], q.expected, q.value)
		if err == nil {
			err = checkValue(v)
		}
		switch {
		case err != nil:
			a = frame{kind: kindFailed, body: failedBody(err)}
		case ok:
			a = frame{kind: kindValue, body: v}
		default:
			a = frame{kind: kindAbsent}
		}
	}
	t.seq, t.answer = q.seq, a
	return a
}

// addClient counts a new connection of a client, and returns the client's state.
func (s *Server) addClient(id identity) *clientState {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.clients[id]
	if t == nil {
		t = &clientState{}
		s.clients[id] = t
	}
	t.conns++
	return t
}

func (s *Server) removeClient(id identity, t *clientState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t.conns--
	if t.conns > 0 {
		return
	}
	s.disconnected = append(s.disconnected, id)
	for len(s.disconnected) > maxDisconnected {
		oldest := s.disconnected[0]
		s.disconnected = s.disconnected[1:]
		if t := s.clients[oldest]; t != nil && t.conns == 0 {
			delete(s.clients, oldest)
		}
	}
}
