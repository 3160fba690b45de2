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

	reconnectTime = 5 * time.Second // to mend a lost connection
	dialPauseMin  = 10 * time.Millisecond
	dialPauseMax  = time.Second

	// How long a server may take to greet back, and after how many connections without a greeting it is no rendezvous.
	// Torch's server takes longer: it asks for the name of each client first, which costs 5 s and more where no name
	// server answers.
	answerTime  = 3 * time.Second
	silentTries = 2
	connectTime = 5 * time.Second // for one attempt; a host that is back does not answer what was sent before
	warnEvery   = 5 * time.Second // see WithLog
	torchTime   = 10 * time.Second
	torchTries  = 3
	webTime     = time.Second // for a web server to answer what it cannot read
)

// past is a deadline that ends what is in progress.
var expiredDeadline = time.Unix(1, 0)

type logKey struct{}

// WithLog returns a context with which [Open] and [FromEnv] warn of a server that does not answer yet.
func WithLog(ctx context.Context, log *slog.Logger) context.Context {
	return context.WithValue(ctx, logKey{}, log)
}

// guard ends the reads and writes of conn when ctx ends. The returned function stops that; after it, no deadline is set.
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

// dial connects to addr and greets, again and again until that works, ctx ends, or what answers is not what we want: one
// that greets otherwise, or takes connections and stays silent. One that closes them may be a proxy before a server that
// is not up yet.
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

// visit is what dial has found at an address so far.
type dialState struct {
	addr       string
	timeout    time.Duration // for a greeting
	maxSilent  int           // without one
	silent     int           // connections without one
	triedTorch bool          // with torch's protocol
	isTorch    bool          // and got an answer
	last       error
	hint       string // about last
}

// judge takes in how an attempt has failed. If another one is of no use, it says why and what to do.
func (v *dialState) onFailure(ctx context.Context, err error) (hint string, final error) {
	ended := ctx.Err() != nil
	switch {
	case errors.Is(err, ErrNotRendezvous):
		return hintOther, err
	case errors.Is(err, ErrRestarted):
		return hintReopen, err
	case ended && v.last != nil: // that is why it failed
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
		// Our own server would answer too, if it could not before: so our protocol gets another try.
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

// How a server does not greet.
var (
	errSilent = errors.New("it accepts connections but does not answer the handshake")
	errClosed = errors.New("it accepts connections but closes them before the handshake")
)

// checkAddr refuses what no attempt to connect can mend, and no attempt to listen.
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

// dialOnce connects and greets, and gives the server so long to greet back.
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

// isWeb says whether a server that stays silent waits for the end of a request: then it complains about ours.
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

// foreign is about a server whose answer begins with b. A web server answers at once where our greeting, which has random
// bytes, happens to end a line; else see isWeb.
func wrongProtocolError(b []byte) error {
	err := ErrNotRendezvous
	if strings.HasPrefix(string(b), httpPrefix) {
		err = errWeb
	}
	return fmt.Errorf("%w: it began with %q", err, b[:min(len(b), 16)])
}

// readGreeting fills b, which has to begin with want. It does not wait for the rest of one that begins otherwise.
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
