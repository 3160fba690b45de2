package rendezvous

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/redact"
)

// These are the causes of an [*Error], for errors.Is. The cause may also be a context's error or a system error.
var (
	ErrBadURL         = errors.New("not the URL of a rendezvous")
	ErrBadKey         = errors.New("bad key")
	ErrTooLarge       = errors.New("value too large")
	ErrFull           = errors.New("the store is full")
	ErrNotNumber      = errors.New("the value is not a number")
	ErrClosed         = errors.New("the store is closed")
	ErrNotRendezvous  = errors.New("the server there is not a rendezvous")
	ErrRestarted      = errors.New("the server was restarted and has lost its keys")
	ErrUnknownOutcome = errors.New("the connection was lost before the answer, so the operation may or may not have taken effect")
	ErrCorrupt        = errors.New("damaged file")
)

// Error reports which operation failed on which store, and what the user can do about it.
type Error struct {
	Store string // URL of the store
	Op    string // open, connect, get, set, wait, add, compare-and-set, listen
	Key   string // the key, or some of the keys; empty if none is concerned
	Err   error  // the cause
	Hint  string // what to do; may be empty
}

func (e *Error) Error() string {
	var b strings.Builder
	fmt.Fprintf(&b, "rendezvous %s: %s", redact.URL(e.Store), e.Op)
	if e.Key != "" {
		fmt.Fprintf(&b, " %s", quoteKey(e.Key))
	}
	fmt.Fprintf(&b, ": %v", e.Err)
	if e.Hint != "" && e.Err != context.Canceled { // a cancelled call needs no advice
		fmt.Fprintf(&b, "; %s", e.Hint)
	}
	return b.String()
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// quoteKey formats a key for a message, and keeps it readable if it is long or binary.
func quoteKey(key string) string {
	const most = 80
	if len(key) > most {
		return fmt.Sprintf("%s... (%d bytes)", strconv.Quote(key[:most]), len(key))
	}
	return strconv.Quote(key)
}

const (
	hintWait   = "another rank sets this key; check that every rank has started and uses the same rendezvous"
	hintServer = "check that the launcher (or rank 0, if it serves the rendezvous) is running and reachable from this host"
	hintURL    = "write mem://name, file:///directory, tcp://host:port or torch://host:port"
	hintReopen = "open the store again; its earlier contents are lost"
	hintOther  = "is another program listening on that port? Compare host and port with those of the launcher"
	hintSilent = "is another program listening on that port (torch's store is torch://, not tcp://), or is the launcher stopped?"
	hintClosed = "is another program listening on that port, or a proxy in front of a server that is not up yet?"
)

// waitedError reports a wait that timed out or was cancelled. It reads "no answer after 10s (connection refused)".
type waitedError struct {
	what  string
	after time.Duration
	cause error // the error of the caller's context; nil if an internal timeout ended the wait
	last  error // the last failure during the wait; may be nil
}

func (e *waitedError) Error() string {
	s := e.what
	if errors.Is(e.cause, context.Canceled) {
		s = "canceled, " + s
	}
	s += " after " + roundDuration(e.after).String()
	if e.last != nil {
		s += " (" + shortCause(e.last) + ")"
	}
	return s
}

// Unwrap leaves out the timeout of a single attempt, which could be mistaken for the caller's deadline.
func (e *waitedError) Unwrap() []error {
	var causes []error
	if e.cause != nil {
		causes = append(causes, e.cause)
	}
	if e.last != nil && !errors.Is(e.last, context.DeadlineExceeded) && !errors.Is(e.last, context.Canceled) {
		causes = append(causes, e.last)
	}
	return causes
}

func roundDuration(d time.Duration) time.Duration {
	if d > time.Second {
		return d.Round(100 * time.Millisecond)
	}
	return d.Round(time.Millisecond)
}

// shortCause returns the text of err without the addresses, which the enclosing message already has.
func shortCause(err error) string {
	var errno syscall.Errno
	if errors.As(err, &errno) {
		return errno.Error()
	}
	var op *net.OpError
	if errors.As(err, &op) {
		return op.Err.Error()
	}
	return err.Error()
}

// ctxError returns the error for a wait that began at since and has timed out or been cancelled.
func ctxError(ctx context.Context, what string, since time.Time, last error) error {
	return &waitedError{what: what, after: time.Since(since), cause: ctx.Err(), last: last}
}

func checkKey(key string) error {
	if key == "" {
		return fmt.Errorf("%w: it is empty", ErrBadKey)
	}
	if len(key) > MaxKey {
		return fmt.Errorf("%w: %d bytes, at most %d", ErrBadKey, len(key), MaxKey)
	}
	return nil
}

func checkValue(value []byte) error {
	if len(value) > MaxValue {
		return fmt.Errorf("%w: %d bytes, at most %d", ErrTooLarge, len(value), MaxValue)
	}
	return nil
}

// isInUse reports whether listening failed because another socket has the port.
func isInUse(err error) bool { return errors.Is(err, syscall.EADDRINUSE) }
