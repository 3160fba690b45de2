package rendezvous

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
)

const (
	// OpenTimeout is how long Open tries to reach a server if its context has no deadline.
	OpenTimeout = 60 * time.Second

	reconnectTime = 5 * time.Second // how long a client tries to restore a lost connection
	dialPauseMin  = 10 * time.Millisecond
	dialPauseMax  = time.Second

	// answerTime is how long a server may take to answer the handshake. After silentTries unanswered handshakes, it is taken to be some
	// other program. Torch's server gets torchTime and torchTries instead, because it first looks up each client's name, which takes 5 s or
	// more if no name server answers.
	answerTime  = 3 * time.Second
	silentTries = 2
	// connectTime is the timeout of one attempt to connect. It is short because a host that comes back answers a new attempt at once.
	connectTime = 5 * time.Second
	warnEvery   = 5 * time.Second // see WithLog
	torchTime   = 10 * time.Second
	torchTries  = 3
	webTime     = time.Second // how long a web server may take to reject a malformed request
)

// expiredDeadline interrupts the reads and writes in progress when it is set as a deadline.
var expiredDeadline = time.Unix(1, 0)

// logKey is the context key of WithLog.
type logKey struct{}

// WithLog returns a context with which [Open] and [FromEnv] warn of a server that does not answer yet.
func WithLog(ctx context.Context, log *slog.Logger) context.Context {
	return context.WithValue(ctx, logKey{}, log)
}

// interruptOnDone interrupts the reads and writes of conn when ctx ends, by setting a past deadline. release stops watching ctx, and clears
// that deadline if it has been set.
func interruptOnDone(ctx context.Context, conn net.Conn) (release func()) {
	fired := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		_ = conn.SetDeadline(expiredDeadline)
		close(fired)
	})
	return func() {
		if !stop() {
			<-fired
			_ = conn.SetDeadline(time.Time{})
		}
	}
}

// dial connects to addr and runs the handshake greet. It retries until that succeeds, ctx ends, or the server turns out not to be a
// rendezvous, because it answers wrongly or accepts connections and stays silent. A server that closes connections is retried, because it
// may be a proxy whose backend is not up yet.
func dial(ctx context.Context, url, addr string, most time.Duration, greet func(net.Conn) error) (net.Conn, error) {
	fail := func(err error, hint string) (net.Conn, error) {
		return nil, &Error{Store: url, Op: "connect", Err: err, Hint: hint}
	}
	if err := checkAddr(addr, 1); err != nil {
		return fail(fmt.Errorf("%w: %w", ErrBadURL, err), "write host:port")
	}
	caller := ctx
	if _, ok := ctx.Deadline(); !ok || most < OpenTimeout {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, most)
		defer cancel()
	}
	log, _ := ctx.Value(logKey{}).(*slog.Logger)
	since, pause := time.Now(), dialPauseMin
	warned := since
	v := dialState{addr: addr, timeout: torchTime, maxSilent: torchTries, triedTorch: true, hint: hintServer}
	if strings.HasPrefix(url, "tcp://") {
		v.timeout, v.maxSilent, v.triedTorch = answerTime, silentTries, false
	}
	for {
		conn, err := dialOnce(ctx, addr, v.timeout, greet)
		if err == nil {
			return conn, nil
		}
		if hint, final := v.onFailure(ctx, err); final != nil {
			return fail(final, hint)
		}
		if log != nil && time.Since(warned) >= warnEvery {
			warned = time.Now()
			log.Warn("the rendezvous does not answer yet", "rendezvous", url, "after", time.Since(since).Round(time.Second), "err", shortCause(v.last))
		}
		select {
		case <-ctx.Done():
			return fail(ctxError(caller, "no answer", since, v.last), v.hint)
		case <-time.After(pause):
			pause = min(2*pause, dialPauseMax)
		}
	}
}

// dialState is what one call of dial has learned about the server from its failed attempts.
type dialState struct {
	addr       string
	timeout    time.Duration // the timeout of one handshake
	maxSilent  int           // how many handshakes may go unanswered
	silent     int           // handshakes that got no answer
	triedTorch bool          // torch's protocol was tried
	isTorch    bool          // the server answered torch's protocol
	last       error
	hint       string // advice for the user about the error in last
}

// onFailure records a failed attempt. If another attempt would be useless, it returns a hint and the final error.
func (v *dialState) onFailure(ctx context.Context, err error) (hint string, final error) {
	ended := ctx.Err() != nil
	switch {
	case errors.Is(err, ErrNotRendezvous):
		return hintOther, err
	case errors.Is(err, ErrRestarted):
		return hintReopen, err
	case ended && v.last != nil: // ctx interrupted this attempt, so the earlier error is more useful
		return "", nil
	}
	v.last, v.hint = err, hintServer
	switch {
	case errors.Is(err, errSilent):
		v.hint = hintSilent
		v.silent++
	case errors.Is(err, errClosed):
		v.hint = hintClosed
	default:
		return "", nil
	}
	switch {
	case ended:
		return "", nil
	case v.isTorch:
		return "write torch://" + v.addr, fmt.Errorf("%w that speaks serry's protocol: it is a torch TCPStore", ErrNotRendezvous)
	case !v.triedTorch:
		v.triedTorch = true
		// A serry server that has just come up answers torch's protocol too, so serry's protocol gets another attempt afterwards.
		conn, err := dialOnce(ctx, v.addr, v.timeout, torchGreet)
		if err == nil {
			_ = conn.Close()
			v.isTorch = true
			return "", nil
		}
		if errors.Is(err, errSilent) {
			v.silent++
		}
	}
	if v.silent >= v.maxSilent && ctx.Err() == nil {
		return hintSilent, fmt.Errorf("%w: %w within %v", ErrNotRendezvous, errSilent, v.timeout)
	}
	return "", nil
}

// These are the ways in which a server can fail to answer the handshake.
var (
	errSilent = errors.New("it accepts connections but does not answer the handshake")
	errClosed = errors.New("it accepts connections but closes them before the handshake")
)

// checkAddr rejects a malformed address, for which no retry could succeed.
func checkAddr(addr string, leastPort uint64) error {
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return err
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n < leastPort {
		return fmt.Errorf("port %q is not a number from %d to 65535", port, leastPort)
	}
	return nil
}

// dialOnce makes one attempt to connect and to run the handshake greet. answer is the timeout of the handshake.
func dialOnce(ctx context.Context, addr string, answer time.Duration, greet func(net.Conn) error) (net.Conn, error) {
	d := net.Dialer{Timeout: connectTime, Control: fork.Control}
	conn, err := d.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	hurry, cancel := context.WithTimeout(ctx, answer)
	defer cancel()
	release := interruptOnDone(hurry, conn)
	err = greet(conn)
	release()
	if err == nil {
		return conn, nil
	}
	defer func() { _ = conn.Close() }()
	switch {
	case errors.Is(err, ErrNotRendezvous) || errors.Is(err, ErrRestarted):
	case hurry.Err() != nil && ctx.Err() == nil && isWeb(conn):
		err = errWeb
	case hurry.Err() != nil:
		err = errSilent
	case errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET):
		err = errClosed
	}
	return nil, err
}

// isWeb reports whether a silent server is a web server waiting for the end of a request. It ends the request, and looks for an HTTP
// reply.
func isWeb(conn net.Conn) bool {
	if conn.SetDeadline(time.Now().Add(webTime)) != nil {
		return false
	}
	b := make([]byte, len(httpPrefix))
	_, _ = io.WriteString(conn, "\r\n\r\n")
	_, _ = io.ReadFull(conn, b)
	return string(b) == httpPrefix
}

const httpPrefix = "HTTP"

var errWeb = fmt.Errorf("%w: it is a web server", ErrNotRendezvous)

// wrongProtocolError returns the error for a server whose answer begins with b. A web server answers at once only if the random bytes of
// our handshake happen to end a line; isWeb detects it otherwise.
func wrongProtocolError(b []byte) error {
	err := ErrNotRendezvous
	if strings.HasPrefix(string(b), httpPrefix) {
		err = errWeb
	}
	return fmt.Errorf("%w: it began with %q", err, b[:min(len(b), 16)])
}

// readGreeting fills b with the server's answer, which must begin with want. It fails as soon as a byte differs.
func readGreeting(conn net.Conn, b, want []byte) error {
	for n := 0; n < len(b); {
		m, err := conn.Read(b[n:])
		n += m
		if k := min(n, len(want)); !bytes.Equal(b[:k], want[:k]) {
			return wrongProtocolError(b[:n])
		}
		if err != nil && n < len(b) {
			return err
		}
	}
	return nil
}
