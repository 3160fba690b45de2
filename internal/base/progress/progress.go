// Package progress says on one line how far long work is: over and over on a terminal, every ten seconds elsewhere.
package progress

import (
	"fmt"
	"io"
	"os"
	"strings"
	"time"
)

// Line is that line. A nil one is silent. One goroutine at a time may use it.
type Line struct {
	w     io.Writer
	every time.Duration
	again string // what goes before a line that replaces the last one; "": w is no terminal
	last  time.Time
}

// On returns a line on w, usually stderr; a nil w is silent.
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

// Say says how things stand, if it is time to say it again.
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

// Keep says something that stays.
func (l *Line) Keep(format string, a ...any) {
	if l != nil {
		fmt.Fprintf(l.w, l.again+format+"\n", a...)
	}
}

// Clear takes back what Say has written over.
func (l *Line) Clear() {
	if l != nil && l.again != "" {
		fmt.Fprint(l.w, l.again)
	}
}

// Count is a number of things for people: "1 host", "2 hosts", "3 processes".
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
