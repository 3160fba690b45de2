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

// InterfaceError says that Config.Listen names nothing that this host has, so another attempt would fail too.
type InterfaceError struct{ error }

// Unwrap returns the cause.
func (e InterfaceError) Unwrap() error { return e.error }

// Reason classifies a Refusal.
type Reason uint8

// The reasons.
const (
	Declined  Reason = iota // none of the others
	NotHere                 // the listener has no such channel or session
	Ended                   // the session was at this listener, and has been closed
	Foreign                 // the other side speaks another protocol
	Mismatch                // the two sides differ in version, or in their use of TLS
	WrongKey                // the other side has another key
	OtherUser               // the other end of a Unix socket runs as another user

	// FirstCustomReason and those above it are defined by the owner of a channel.
	FirstCustomReason Reason = 64
)

// Refusal says that one side of a handshake has turned the other down.
type Refusal struct {
	Reason Reason
	Text   string
	Said   string // of a received refusal: the other side's own words, which Text quotes
	Proved bool   // it came from the wanted session, after that had proved the key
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

// final reports whether another attempt at the same address is of no use.
func final(err error) bool {
	_, refused := errors.AsType[*Refusal](err)
	return refused || errors.Is(err, ErrAbsent)
}

// Any client can provoke errNotHere, so it names neither a channel nor a process.
var (
	errNotHere      = refusal(NotHere, "the requested process is not here: it has exited, or the address belongs to another job")
	errSessionEnded = refusal(Ended, "it has shut down")
	errHungUp       = errors.New("the connection was closed during the handshake")
)

// closedError is a device.ErrClosed that says what was closed.
type closedError string

func (e closedError) Error() string { return string(e) }
func (closedError) Unwrap() error   { return device.ErrClosed }

// lostError is a device.ErrLost that reads like its cause.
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
