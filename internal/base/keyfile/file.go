// Package keyfile loads every file of keys, tokens or certificates, and follows its changes.
//
// All files have the same rules. A file that is invalid at the start is an error. After that it is read
// every second, in the background, so a slow file system delays no connection. While it is unreadable or
// invalid, for example because it is half written, its last valid contents stay in use. A pipe, as from a
// shell's <(...), is read once.
package keyfile

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unicode"
	"weak"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
)

const (
	reloadInterval = time.Second
	pipeTimeout    = 30 * time.Second
	maxBytes       = 1 << 20
	byteOrderMark  = "\ufeff"
)

// ErrEmpty matches the error about a file without a token or a secret.
var ErrEmpty = errors.New("the file is empty")

var lineEnds = strings.NewReplacer("\r\n", "\n", "\r", "\n", byteOrderMark, "")

// File is a value that is read from files which may be replaced, as those of a Kubernetes Secret are.
// It is safe for concurrent use, and needs no Close: the reading stops when it is unreachable.
type File[T any] struct {
	path  string
	log   *slog.Logger
	read  reader[T]
	value atomic.Pointer[T]

	watchers watchers

	mu       sync.Mutex // held during a reload
	reported string
}

// reader returns the value to use from now on, also together with an error.
type reader[T any] func(earlier T) (T, error)

// warning is a reader's error about contents that are used all the same.
type warning struct{ error }

func isWarning(err error) bool { return errors.As(err, new(warning)) }

func open[T any](path string, log *slog.Logger, read reader[T]) (*File[T], error) {
	var none T
	value, err := read(none)
	if err != nil && !isWarning(err) {
		return nil, err
	}
	f := &File[T]{path: path, log: knob.Logger(log), read: read}
	f.value.Store(&value)
	f.report(err)
	follow(weak.Make(f))
	return f, nil
}

func follow[T any](file weak.Pointer[File[T]]) {
	time.AfterFunc(reloadInterval, func() {
		defer bug.Caught()
		if f := file.Value(); f != nil {
			f.Reload()
			follow(file)
		}
	})
}

// Get returns the present value. It never waits.
func (f *File[T]) Get() T { return *f.value.Load() }

// Path returns the name of the file, or of the first of several.
func (f *File[T]) Path() string { return f.path }

// Reload reads the file now.
func (f *File[T]) Reload() {
	f.mu.Lock()
	defer f.mu.Unlock()
	value, err := f.read(f.Get())
	changed := !reflect.DeepEqual(value, f.Get())
	if changed {
		f.value.Store(&value)
		f.watchers.notify()
	}
	if news := changed || f.reported != ""; news && err == nil {
		f.log.Info("using the new contents of a file", "file", f.path)
	}
	f.report(err)
}

// report logs a problem, unless it is the one that was logged last.
func (f *File[T]) report(err error) {
	switch {
	case err == nil:
		f.reported = ""
		return
	case err.Error() == f.reported:
	case isWarning(err):
		f.log.Warn(err.Error())
	default:
		f.log.Warn("keeping the earlier contents of a file", "error", err)
	}
	f.reported = err.Error()
}

// watchers holds the functions to call after a change. It has a lock of its own, since a file system that
// hangs keeps File.mu locked.
type watchers struct {
	mu  sync.Mutex
	all map[*func()]struct{}
}

func (w *watchers) add(changed func()) (remove func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.all == nil {
		w.all = map[*func()]struct{}{}
	}
	w.all[&changed] = struct{}{}
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.all, &changed)
	}
}

func (w *watchers) notify() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for changed := range w.all {
		(*changed)()
	}
}

// source returns a function that reads a file. A later change of the working directory does not affect it.
func source(path string) func() (string, error) {
	whole, err := filepath.Abs(path)
	if err != nil || path == "" {
		whole = path
	}
	read := func() (string, error) { return Read(whole) }
	if isPipe(whole) {
		return sync.OnceValues(read)
	}
	return read
}

func isPipe(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().Type() == os.ModeNamedPipe
}

// Read returns the contents of a regular file or a pipe, of at most 1 MiB.
func Read(path string) (string, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return "", err
	}
	defer file.Close()
	wrong := fmt.Errorf("%s must be a regular file of at most 1 MiB", path)
	if info, err := file.Stat(); err == nil && info.Mode().Type()&^os.ModeNamedPipe != 0 {
		return "", wrong
	}
	_ = file.SetReadDeadline(time.Now().Add(pipeTimeout)) // a regular file has no deadline
	text, err := io.ReadAll(io.LimitReader(file, maxBytes+1))
	if len(text) > maxBytes {
		return "", wrong
	}
	return string(text), err
}

// Text follows a file that has one token or password. clean returns it, or an error that does not quote it.
func Text(path string, log *slog.Logger, clean func(string) (string, error)) (*File[string], error) {
	read := source(path)
	return open(path, log, func(earlier string) (string, error) {
		text, err := read()
		if err != nil {
			return earlier, err
		}
		text, err = clean(strings.TrimPrefix(text, byteOrderMark))
		if err == nil && text == "" {
			err = ErrEmpty
		}
		if err != nil {
			return earlier, fmt.Errorf("%s: %w", path, err)
		}
		return text, nil
	})
}

// Token is the clean of Text for a token that is sent in an HTTP header.
func Token(text string) (string, error) {
	text = strings.TrimSpace(text)
	if strings.ContainsFunc(text, func(r rune) bool { return r > unicode.MaxASCII || unicode.IsControl(r) }) {
		return "", errors.New("the token must be one line of ASCII; make one with: openssl rand -hex 32")
	}
	return text, nil
}
