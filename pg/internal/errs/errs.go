// Package errs has the errors and error formatting that pg shares with its internal packages.
package errs

import (
	"errors"
	"regexp"
)

// Package pg exports and documents these errors.
var (
	ErrAllGone  = errors.New("serry: all members are gone")
	ErrMismatch = errors.New("serry: mismatch between ranks")
)

// ErrNotMember is the answer of a process whose membership has ended, although it still runs. To a joiner it is as good as gone.
var ErrNotMember = errors.New("it is no longer a member")

// During wraps err with a description of the action in which it occurred. The resulting text has the prefix "serry: " only once.
func During(what string, err error) error { return &duringError{what, err} }

type duringError struct {
	what string
	err  error
}

func (e *duringError) Error() string { return "serry: " + e.what + ": " + Bare(e.err) }

func (e *duringError) Unwrap() error { return e.err }

// Bare returns the text of an error without the prefixes that name our packages, which mean nothing to a user.
func Bare(err error) string { return ourNames.ReplaceAllString(err.Error(), "$1") }

var ourNames = regexp.MustCompile(`(^|[:;] )(?:(?:serry|mesh|host|collectives|fault|stream): )+`)
