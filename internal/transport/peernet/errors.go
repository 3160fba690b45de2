package peernet

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/serry-project/serry/device"
)

// Errors of a connection attempt, for errors.Is.
var (
	ErrAbsent   = errors.New("the peer is not running")
	ErrProtocol = errors.New("the peer is not a serry process")
	ErrSecret   = errors.New("the peer has another secret")
)

// InterfaceError means that Config.Listen names an interface or host that does not exist, so retrying is useless.
type InterfaceError struct{ error }

// Unwrap returns the cause.
func (e InterfaceError) Unwrap() error { return e.error }

// Reason classifies a Refusal.
type Reason uint8

// The reasons.
const (
	Declined  Reason = iota // any reason that is not listed here
	NotHere                 // the listener has no such channel or session
	Ended                   // the session was at this listener, and has been closed
	Foreign                 // the other side speaks another protocol
	Mismatch                // the two sides differ in version, or in their use of TLS
	WrongKey                // the other side has another key
	OtherUser               // the other end of a Unix socket runs as another user

	// FirstCustomReason and those above it are defined by the owner of a channel.
	FirstCustomReason Reason = 64
)

// Refusal is the error of a handshake in which one side has rejected the other.
type Refusal struct {
	Reason Reason
	Text   string
	Said   string // for a received refusal, the other side's own text, which Text quotes
	Proved bool   // the sender was the wanted session, and had been authenticated
}

func (r *Refusal) Error() string { return r.Text }

// Is matches ErrAbsent, ErrProtocol and ErrSecret.
func (r *Refusal) Is(target error) bool {
	switch r.Reason {
	case NotHere, Ended:
		return target == ErrAbsent
	case Foreign:
		return target == ErrProtocol
	}
	return r.Reason == WrongKey && target == ErrSecret
}

func refusal(reason Reason, format string, a ...any) error {
	return &Refusal{Reason: reason, Text: fmt.Sprintf(format, a...)}
}

// refusedFor reports whether err is a Refusal with that reason.
func refusedFor(err error, reason Reason) bool {
	r, ok := errors.AsType[*Refusal](err)
	return ok && r.Reason == reason
}

// final reports whether it is useless to try the same address again.
func final(err error) bool {
	_, refused := errors.AsType[*Refusal](err)
	return refused || errors.Is(err, ErrAbsent)
}

// An unauthenticated client can provoke errNotHere, so its text names neither a channel nor a process.
var (
	errNotHere      = refusal(NotHere, "the requested process is not here: it has exited, or the address belongs to another job")
	errSessionEnded = refusal(Ended, "it has shut down")
	errHungUp       = errors.New("the connection was closed during the handshake")
)

// closedError is a device.ErrClosed that says what was closed.
type closedError string

func (e closedError) Error() string { return string(e) }
func (closedError) Unwrap() error   { return device.ErrClosed }

// lostError matches device.ErrLost, and has the text of its cause.
type lostError struct{ cause error }

func (e lostError) Error() string   { return e.cause.Error() }
func (e lostError) Unwrap() []error { return []error{device.ErrLost, e.cause} }

func outOfFiles(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

func explainFiles(err error) error {
	if outOfFiles(err) {
		return fmt.Errorf("%w; raise the limit on open files (ulimit -n)", err)
	}
	return err
}
