package rendezvous

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

// tcpStore is a client of serry's protocol. All calls share one connection, which is replaced when it is lost. The fields named token are
// channels that serve as locks, so that a context can cancel the wait for them. mu guards closed and conn.
type tcpStore struct {
	addr, url string
	id        identity
	life      context.Context // cancelled by Close
	end       context.CancelFunc
	tasks     sync.WaitGroup

	updateToken chan struct{} // held during an add or compare-and-set
	seq         uint64        // numbers the add and compare-and-set requests; guarded by updateToken

	dialToken chan struct{} // held while connecting
	mu        sync.Mutex
	closed    bool
	conn      *clientConn
	server    *identity // the ID of the first server reached; guarded by dialToken
}

// DialTCP connects to the [Server] at addr, "host:port", with serry's protocol.
func DialTCP(ctx context.Context, addr string) (Store, error) {
	s := &tcpStore{
		addr: addr, url: "tcp://" + addr,
		updateToken: make(chan struct{}, 1), dialToken: make(chan struct{}, 1),
	}
	s.life, s.end = context.WithCancel(context.Background())
	s.updateToken <- struct{}{}
	s.dialToken <- struct{}{}
	_, _ = rand.Read(s.id[:])
	if _, err := s.connected(ctx, OpenTimeout); err != nil {
		s.end()
		return nil, err
	}
	return s, nil
}

// connected returns a live connection. If there is none, it dials, with most as the timeout.
func (s *tcpStore) connected(ctx context.Context, most time.Duration) (*clientConn, error) {
	select {
	case <-s.dialToken:
		defer func() { s.dialToken <- struct{}{} }()
	case <-ctx.Done():
		return nil, &Error{Store: s.url, Op: "connect", Err: ctx.Err(), Hint: hintServer}
	case <-s.life.Done():
		return nil, ErrClosed
	}
	s.mu.Lock()
	l := s.conn
	s.mu.Unlock()
	if l != nil && !l.isDead() {
		return l, nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.life, cancel)()
	conn, err := dial(ctx, s.url, s.addr, most, s.greet)
	if s.life.Err() != nil {
		if err == nil {
			_ = conn.Close()
		}
		return nil, ErrClosed
	}
	if err != nil {
		return nil, err
	}
	l = &clientConn{conn: conn, dead: make(chan struct{}), pending: map[uint32]chan frame{}, writeToken: make(chan struct{}, 1)}
	l.writeToken <- struct{}{}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		_ = conn.Close()
		return nil, ErrClosed
	}
	s.conn = l
	s.tasks.Go(l.read)
	return l, nil
}

func (s *tcpStore) greet(conn net.Conn) error {
	if _, err := conn.Write(hello{version: wireVersion, id: s.id}.append(nil)); err != nil {
		return err
	}
	b := make([]byte, helloLen)
	if err := readGreeting(conn, b, []byte(wireMagic)); err != nil {
		return err
	}
	h, err := parseHello(b)
	if err != nil {
		return err
	}
	if h.version != wireVersion {
		return fmt.Errorf("%w of this version: it speaks version %d of serry's protocol, this program version %d",
			ErrNotRendezvous, h.version, wireVersion)
	}
	if s.server == nil { // the caller holds dialToken
		s.server = &h.id
	} else if *s.server != h.id {
		return ErrRestarted
	}
	return nil
}

// clientConn is one connection of a tcpStore. It matches answers to concurrent requests by their IDs. mu guards pending and nextID. err is
// set once, before dead is closed.
type clientConn struct {
	conn       net.Conn
	writeToken chan struct{} // held while writing

	mu      sync.Mutex
	pending map[uint32]chan frame
	nextID  uint32
	err     error // why the connection ended
	dead    chan struct{}
}

func (l *clientConn) isDead() bool {
	select {
	case <-l.dead:
		return true
	default:
		return false
	}
}

func (l *clientConn) kill(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isDead() {
		l.err = err
		close(l.dead)
		_ = l.conn.Close()
	}
}

// read passes answers to their callers until the connection ends.
func (l *clientConn) read() {
	defer bug.Caught()
	for {
		f, err := readFrame(l.conn)
		if err != nil {
			l.kill(err)
			return
		}
		l.mu.Lock()
		if answer := l.pending[f.id]; answer != nil {
			answer <- f // never blocks, because the channel has room for one answer
			delete(l.pending, f.id)
		} // otherwise the call has been cancelled, and the answer is dropped
		l.mu.Unlock()
	}
}

// write sends b. If it fails, it closes the connection, unless ctx ended before any byte was written.
func (l *clientConn) write(ctx context.Context, b []byte) error {
	select {
	case <-l.writeToken:
		defer func() { l.writeToken <- struct{}{} }()
	case <-l.dead:
		return l.err
	case <-ctx.Done():
		return ctx.Err()
	}
	fired := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		_ = l.conn.SetWriteDeadline(expiredDeadline)
		close(fired)
	})
	n, err := l.conn.Write(b)
	if !stop() {
		<-fired
		_ = l.conn.SetWriteDeadline(time.Time{})
	}
	if err != nil && n > 0 || err != nil && ctx.Err() == nil {
		l.kill(err)
	}
	return err
}

// roundTrip sends a request and waits for its answer. The error wraps errLost if the connection failed meanwhile.
func (l *clientConn) roundTrip(ctx context.Context, s *tcpStore, k kind, body []byte) (frame, error) {
	answer := make(chan frame, 1)
	l.mu.Lock()
	l.nextID++
	id := l.nextID
	l.pending[id] = answer
	l.mu.Unlock()
	defer func() {
		l.mu.Lock()
		delete(l.pending, id)
		l.mu.Unlock()
	}()
	if err := l.write(ctx, frame{id, k, body}.append(nil)); err != nil {
		if ctx.Err() != nil {
			return frame{}, ctx.Err()
		}
		return frame{}, fmt.Errorf("%w: %w", errLost, err)
	}
	select {
	case f := <-answer:
		return f, nil
	case <-l.dead:
		select {
		case f := <-answer: // the answer arrived before the connection failed
			return f, nil
		default:
		}
		return frame{}, fmt.Errorf("%w: %w", errLost, l.err)
	case <-s.life.Done():
		return frame{}, ErrClosed
	case <-ctx.Done():
		if k == kindGet || k == kindWait {
			s.sendAsync(l, frame{id: id, kind: kindCancel})
		}
		return frame{}, ctx.Err()
	}
}

var errLost = errors.New("the connection was lost")

// sendAsync sends a frame that has no answer, in the background.
func (s *tcpStore) sendAsync(l *clientConn, f frame) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return
	}
	s.tasks.Go(func() {
		defer bug.Caught()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.write(ctx, f.append(nil))
	})
}

// call executes one request, and repeats it once over a new connection if the first is lost.
func (s *tcpStore) call(ctx context.Context, op string, k kind, q request) (frame, error) {
	since, key := time.Now(), firstKey(q.keys)
	fail := func(err error) (frame, error) {
		var e *Error
		if errors.As(err, &e) { // an error from dial, which is already an *Error
			e.Op, e.Key = op, key
			return frame{}, e
		}
		e = &Error{Store: s.url, Op: op, Key: key, Err: err}
		if errors.Is(err, errLost) {
			e.Hint = hintServer
		}
		return frame{}, e
	}
	if err := s.check(ctx, q); err != nil {
		return fail(err)
	}
	body := q.append(nil, k)
	if len(body) > frameMax-frameMin {
		return fail(fmt.Errorf("%w: the keys of one call have %d bytes, at most %d", ErrTooLarge, len(body), frameMax))
	}
	for again := false; ; again = true {
		l, err := s.connected(ctx, reconnectTime)
		if err != nil {
			return fail(err)
		}
		f, err := l.roundTrip(ctx, s, k, body)
		switch {
		case err == nil && f.kind == kindFailed:
			return fail(parseFailed(f.body))
		case err == nil:
			return f, nil
		case ctx.Err() != nil && (k == kindGet || k == kindWait):
			return frame{}, waitFailed(ctx, s.url, op, key, since)
		case ctx.Err() != nil:
			return fail(ctxError(ctx, "no answer", since, ErrUnknownOutcome))
		case !errors.Is(err, errLost) || again:
			return fail(err)
		}
	}
}

func (s *tcpStore) check(ctx context.Context, q request) error {
	if s.life.Err() != nil {
		return ErrClosed
	}
	for _, k := range q.keys {
		if err := checkKey(k); err != nil {
			return err
		}
	}
	if err := checkValue(q.value); err != nil {
		return err
	}
	if err := checkValue(q.expected); err != nil {
		return err
	}
	return ctx.Err()
}

// want returns an error unless the answer f has one of these kinds.
func (s *tcpStore) want(op, key string, f frame, kinds ...kind) error {
	for _, k := range kinds {
		if f.kind == k && (k != kindSum || len(f.body) == 8) {
			return nil
		}
	}
	return &Error{Store: s.url, Op: op, Key: key, Err: fmt.Errorf("%w: answer %d", errBadFrame, f.kind), Hint: hintOther}
}

func (s *tcpStore) Get(ctx context.Context, key string) ([]byte, error) {
	f, err := s.call(ctx, "get", kindGet, request{keys: []string{key}})
	if err == nil {
		err = s.want("get", key, f, kindValue)
	}
	if err != nil {
		return nil, err
	}
	return f.body, nil
}

func (s *tcpStore) Set(ctx context.Context, key string, value []byte) error {
	f, err := s.call(ctx, "set", kindSet, request{keys: []string{key}, value: value})
	if err != nil {
		return err
	}
	return s.want("set", key, f, kindDone)
}

func (s *tcpStore) Wait(ctx context.Context, keys ...string) error {
	f, err := s.call(ctx, "wait", kindWait, request{keys: keys})
	if err != nil {
		return err
	}
	return s.want("wait", firstKey(keys), f, kindDone)
}

// callInSequence numbers and executes an add or compare-and-set. A client has only one such request in flight, because the server keeps
// only the last answer.
func (s *tcpStore) callInSequence(ctx context.Context, op string, k kind, q request) (frame, error) {
	select {
	case <-s.updateToken:
		defer func() { s.updateToken <- struct{}{} }()
	case <-ctx.Done():
		return frame{}, &Error{Store: s.url, Op: op, Key: q.keys[0], Err: ctx.Err(), Hint: hintServer}
	}
	s.seq++
	q.seq = s.seq
	return s.call(ctx, op, k, q)
}

func (s *tcpStore) Add(ctx context.Context, key string, delta int64) (int64, error) {
	f, err := s.callInSequence(ctx, "add", kindAdd, request{keys: []string{key}, delta: delta})
	if err == nil {
		err = s.want("add", key, f, kindSum)
	}
	if err != nil {
		return 0, err
	}
	return int64(binary.BigEndian.Uint64(f.body)), nil
}

func (s *tcpStore) CompareAndSet(ctx context.Context, key string, expected, desired []byte) ([]byte, error) {
	f, err := s.callInSequence(ctx, "compare-and-set", kindCAS, request{keys: []string{key}, expected: expected, value: desired})
	if err == nil {
		err = s.want("compare-and-set", key, f, kindValue, kindAbsent)
	}
	if err != nil || f.kind == kindAbsent {
		return nil, err
	}
	return f.body, nil
}

func (s *tcpStore) Close() error {
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		return nil
	}
	s.closed = true
	s.end()
	if s.conn != nil {
		s.conn.kill(ErrClosed)
	}
	s.mu.Unlock()
	s.tasks.Wait()
	return nil
}
