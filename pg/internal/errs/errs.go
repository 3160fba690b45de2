// Package errs has the errors and error formatting that pg shares with its internal packages.
package errs

import (
	"errors"
	"regexp"
)

// These are exported, and described, by pg.
var (
	ErrAllGone  = errors.New("serry: all members are gone")
	ErrMismatch = errors.New("serry: mismatch between ranks")
)

// During wraps err with the action in which it occurred. The text begins with "serry: " once.
func During(what string, err error) error { return &duringError{what, err} }

type duringError struct {
	what string
	err  error
}

func (e *duringError) Error() string { return "serry: " + e.what + ": " + Bare(e.err) }

func (e *duringError) Unwrap() error { return e.err }

// Bare returns the text of an error without the names of our packages, which mean nothing to its reader.
func Bare(err error) string { return ourNames.ReplaceAllString(err.Error(), "$1") }

var ourNames = regexp.MustCompile(`(^|[:;] )(?:(?:serry|mesh|host|collectives|fault|stream): )+`)
