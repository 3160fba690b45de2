// Package knob is the only reader of the environment. One table has each variable's name, type, default and description, and "serry env"
// prints it. An invalid value gives an error that says what is allowed.
//
// Nothing writes the environment. A value is read when it is asked for, so a program may set variables before it opens anything.
package knob

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/redact"
)

// Knob is one variable of type T.
type Knob[T any] struct {
	name    string
	aliases []string // honoured if the variable itself is not set
	kind    string
	def     string // "" means that there is no default
	allowed string
	doc     string
	secret  bool
	parse   func(string) (T, error)
}

// Name is the variable's name.
func (k *Knob[T]) Name() string { return k.name }

// Lookup returns the value, or the default and false if the variable is not set
// or empty.
func (k *Knob[T]) Lookup() (v T, set bool, err error) { return k.LookupIn(getenv) }

// LookupIn is Lookup in the given environment.
func (k *Knob[T]) LookupIn(getenv func(string) string) (v T, set bool, err error) {
	text, from := k.Text(getenv)
	if from == "" {
		if k.def == "" {
			return v, false, nil
		}
		v, err = k.parse(k.def)
		return v, false, err
	}
	v, err = k.parse(text)
	if err != nil {
		return v, true, &Error{Name: from, Value: k.printable(text), Allowed: k.allowed}
	}
	return v, true, nil
}

// Get returns the value or the default; the zero value if there is neither.
func (k *Knob[T]) Get() (T, error) {
	v, _, err := k.Lookup()
	return v, err
}

// Value returns the value of a variable that Check has accepted.
func (k *Knob[T]) Value() T {
	v, _ := k.Get()
	return v
}

func (k *Knob[T]) text() (value, from string) { return k.Text(getenv) }

// Text returns the unparsed value in the given environment and the variable that holds it, or "" if none is set. It drops
// surrounding white space and quotes, which env files leave behind.
func (k *Knob[T]) Text(getenv func(string) string) (value, from string) {
	for _, name := range append([]string{k.name}, k.aliases...) {
		if v := Unquote(getenv(name)); v != "" {
			return v, name
		}
	}
	return "", ""
}

// Unquote drops the white space and the quotes around a value.
func Unquote(v string) string {
	v = strings.TrimSpace(v)
	if n := len(v); n >= 2 && v[0] == v[n-1] && (v[0] == '"' || v[0] == '\'') {
		return v[1 : n-1]
	}
	return v
}

// printable returns a value without the secrets in it.
func (k *Knob[T]) printable(value string) string {
	if k.secret && value != "" {
		return redact.Mask
	}
	return redact.URL(value)
}

// Error is a variable with a value that cannot be used.
type Error struct {
	Name, Value, Allowed string
}

func (e *Error) Error() string {
	return fmt.Sprintf("environment: %s=%q: want %s", e.Name, e.Value, e.Allowed)
}

// Setting is a knob as "serry env" prints it.
type Setting struct {
	Name    string
	Aliases []string
	Type    string // string, list, bool, int, bytes, duration, address, one of
	Allowed string
	Default string // "" means that there is no default
	Doc     string

	Value string // as set but without secrets, else the default
	From  string // the variable that the value comes from, or "" for the default
	Err   error  // why Value cannot be used
}

func (k *Knob[T]) setting() Setting {
	s := Setting{Name: k.name, Aliases: slices.Clone(k.aliases), Type: k.kind, Allowed: k.allowed, Default: k.def, Doc: k.doc}
	s.Value, s.From = k.text()
	s.Value = k.printable(s.Value)
	if s.From == "" {
		s.Value = k.def
	}
	_, _, s.Err = k.Lookup()
	return s
}

// entry is a Knob of any type, in the table.
type entry interface {
	setting() Setting
	Name() string
}

// List returns all knobs with their present values, in the order of the table.
func List() []Setting {
	all := make([]Setting, len(table))
	for i, k := range table {
		all[i] = k.setting()
		if k != Heartbeat || all[i].From != "" {
			continue
		}
		if limit, err := HeartbeatLimit.Get(); err == nil {
			all[i].Value = DefaultHeartbeat(limit).String()
		}
	}
	return all
}

// DefaultHeartbeat returns the interval between heartbeats for a limit, which applies unless SERRY_HEARTBEAT is set.
func DefaultHeartbeat(limit time.Duration) time.Duration { return min(limit/10, 5*time.Second) }

// Check returns an error for each SERRY_ variable that cannot be used, alone or with the others. Variables that belong to other
// programs are checked only by the code that needs them.
func Check() []error {
	var errs []error
	for _, s := range List() {
		if s.Err != nil && strings.HasPrefix(s.From, prefix) {
			errs = append(errs, s.Err)
		}
	}
	return append(errs, together()...)
}

// together returns errors for values that are valid alone, but conflict with each other.
func together() []error {
	every, everySet, err := Heartbeat.Lookup()
	limit, limitSet, err2 := HeartbeatLimit.Lookup()
	if invalid := err != nil || err2 != nil; invalid || !everySet || limit >= 2*every {
		return nil
	}
	e := &Error{HeartbeatLimit.name, limit.String(), fmt.Sprintf("at least twice %s, which is %v", Heartbeat.name, every)}
	if !limitSet { // blame the variable that the user has set
		e = &Error{Heartbeat.name, every.String(), fmt.Sprintf("at most half of %s, which is %v", HeartbeatLimit.name, limit)}
	}
	return []error{e}
}

// Getenv is os.Getenv for the names in the table and their aliases. It panics
// for any other: a variable that is not in the table is not read.
func Getenv(name string) string {
	if !has(name) {
		panic("knob: " + name + " is not in the table")
	}
	return getenv(name)
}

func has(name string) bool {
	return slices.ContainsFunc(table, func(k entry) bool {
		return k.Name() == name || slices.Contains(k.setting().Aliases, name)
	})
}
