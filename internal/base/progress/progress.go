// Package progress reports the progress of long work. On a terminal it rewrites one line, and elsewhere it prints a line every ten seconds.
package progress

import (
	"fmt"
	"io"
	"os"
	"strings"
	"time"
)

// Line prints progress messages. A nil Line prints nothing. It is not safe for concurrent use.
type Line struct {
	w     io.Writer
	every time.Duration
	again string // the escape sequence that erases the last line; empty if w is not a terminal
	last  time.Time
}

// On returns a Line that writes to w, usually stderr. For a nil w it returns nil.
func On(w io.Writer) *Line {
	if w == nil {
		return nil
	}
	if f, ok := w.(*os.File); ok {
		if st, err := f.Stat(); err == nil && st.Mode()&os.ModeCharDevice != 0 {
			return &Line{w: w, every: 100 * time.Millisecond, again: "\r\x1b[K"}
		}
	}
	return &Line{w: w, every: 10 * time.Second}
}

// Say prints a progress message, unless the last one is too recent.
func (l *Line) Say(format string, a ...any) {
	if l == nil || time.Since(l.last) < l.every {
		return
	}
	l.last = time.Now()
	end := ""
	if l.again == "" {
		end = "\n"
	}
	fmt.Fprintf(l.w, l.again+format+end, a...)
}

// Keep prints a message that later ones do not overwrite.
func (l *Line) Keep(format string, a ...any) {
	if l != nil {
		fmt.Fprintf(l.w, l.again+format+"\n", a...)
	}
}

// Clear erases the last progress message from a terminal.
func (l *Line) Clear() {
	if l != nil && l.again != "" {
		fmt.Fprint(l.w, l.again)
	}
}

// Count formats a number with its noun: "1 host", "2 hosts", "3 processes".
func Count[T int | int64 | uint64](n T, thing string) string {
	switch {
	case n == 1:
	case strings.HasSuffix(thing, "s"):
		thing += "es"
	default:
		thing += "s"
	}
	return fmt.Sprint(n, " ", thing)
}
