package main

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"
)

// severity classifies an event as neutral, bad or good, which selects its color on a terminal.
type severity int

const (
	plain severity = iota
	bad
	good
)

// view is a snapshot of the demo's progress, for display. It is unrelated to a membership view.
type view struct {
	at            time.Duration
	tokens, total int
	rate          float64
	epoch         uint64
	active        []int
	ranks         int
	unit          string // what a token is called; empty means "bytes"
	rows          []row
}

// row is the state of one request in a view.
type row struct {
	owner        int  // the rank that generates the answer, or -1 before the first token
	moved        bool // the owner has changed recently
	done         bool
	want         int // the length of the reference answer, in tokens
	prompt, text string
}

// screen displays the demo's events and progress. Its methods may be called from any goroutine.
type screen interface {
	event(m severity, line string)
	update(v view)
	close()
}

// newScreen returns a screen that redraws in place if out is a terminal and lines is false. Otherwise it returns one that prints plain
// lines.
func newScreen(out io.Writer, lines bool) screen {
	if f, ok := out.(*os.File); ok && !lines {
		if _, _, ok := terminalSize(f); ok {
			return &picture{out: out, size: func() (int, int) { w, h, _ := terminalSize(f); return w, h }}
		}
	}
	return &log{out: out}
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	_, _, ok = terminalSize(f)
	return ok
}

// logSteps is about how many progress lines a log prints in a whole run.
const logSteps = 25

// log is the screen for plain output. It prints every event, and at intervals a progress line with the newest text of one answer.
type log struct {
	mu    sync.Mutex
	out   io.Writer
	shown []int // how many bytes of each answer have been shown
	next  int   // the token count at which to print the next progress line
}

func (l *log) event(_ severity, line string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	fmt.Fprintln(l.out, clean(line))
}

func (l *log) update(v view) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if v.tokens < l.next || v.tokens == 0 {
		return
	}
	l.next = v.tokens + max(v.total/logSteps, 1)
	if l.shown == nil {
		l.shown = make([]int, len(v.rows))
	}
	best := 0 // the answer that has grown most since it was last shown
	for i, r := range v.rows {
		if len(r.text)-l.shown[i] > len(v.rows[best].text)-l.shown[best] {
			best = i
		}
	}
	r := v.rows[best]
	piece := tail(oneLine(r.text[min(l.shown[best], len(r.text)):]), 60)
	l.shown[best] = len(r.text)
	fmt.Fprintf(l.out, "%7.3fs  %*d/%d %s %5.0f/s  ranks %v  #%d@%d %s\n", v.at.Seconds(), len(fmt.Sprint(v.total)), v.tokens, v.total, cmp.Or(v.unit, "bytes"), v.rate, v.active, best, r.owner, piece)
}

func (l *log) close() {}

// picture is the screen for a terminal. It redraws one line for each request and a status line in place. Events are printed above them, and
// stay.
type picture struct {
	mu     sync.Mutex
	out    io.Writer
	size   func() (width, height int)
	last   view
	lines  int // the height of the picture that is now on the terminal
	closed bool
}

// Escape sequences.
const (
	up       = "\x1b[%dA"
	eraseEnd = "\x1b[K" // to the end of the line
	erase    = "\x1b[J" // to the end of the screen
	dim      = "\x1b[2m"
	red      = "\x1b[31m"
	green    = "\x1b[32m"
	yellow   = "\x1b[33m"
	bold     = "\x1b[1m"
	reset    = "\x1b[0m"
)

func (p *picture) event(m severity, line string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	color := map[severity]string{bad: red, good: green}[m]
	line = clean(line)
	if color != "" {
		line = color + line + reset
	}
	p.draw([]string{line})
}

func (p *picture) update(v view) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last = v
	p.draw(nil)
}

// close removes the picture; the events stay.
func (p *picture) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lines > 0 {
		fmt.Fprintf(p.out, up+"\r"+erase, p.lines)
	}
	p.lines, p.closed = 0, true
}

// draw prints the permanent lines in stay and redraws the picture below them, in one write. The caller must hold p.mu.
func (p *picture) draw(stay []string) {
	var b strings.Builder
	if p.lines > 0 {
		fmt.Fprintf(&b, up+"\r", p.lines)
	}
	var lines []string
	if !p.closed && p.last.rows != nil {
		w, h := p.size()
		lines = p.last.lines(w-1, h-1)
	}
	for _, l := range append(stay, lines...) {
		b.WriteString(l + eraseEnd + "\n")
	}
	b.WriteString(erase)
	p.lines = len(lines)
	_, _ = io.WriteString(p.out, b.String())
}

// lines renders the view for a terminal of the given width and height.
func (v *view) lines(width, height int) []string {
	width = max(width, 20)
	active := make([]string, v.ranks)
	for r := range active {
		active[r] = red + "-" + reset
	}
	for _, r := range v.active {
		if r < len(active) {
			active[r] = fmt.Sprint(r)
		}
	}
	status := fmt.Sprintf("%d of %d %s  %s%.0f/s%s  ranks %s  epoch %d", v.tokens, v.total, cmp.Or(v.unit, "bytes"), bold, v.rate, reset, strings.Join(active, " "), v.epoch)
	ls := []string{dim + strings.Repeat("─", min(width, 80)) + reset}
	room := height - 2
	hidden := max(0, len(v.rows)-room)
	for i, r := range v.rows {
		if hidden > 0 && r.done { // if the terminal has too few lines, hide finished requests first
			hidden--
			continue
		}
		if len(ls) > room {
			break
		}
		ls = append(ls, r.line(i, width))
	}
	return append(ls, status)
}

// line renders one request: its number, its owner, the length of its answer, and the end of its text.
func (r *row) line(i, width int) string {
	owner, color := "  ", ""
	switch {
	case r.done:
		owner = "ok"
	case r.moved:
		color = yellow
		fallthrough
	case r.owner >= 0:
		owner = fmt.Sprintf("r%d", r.owner)
	}
	head := fmt.Sprintf("#%-2d %-3s %3d ", i, owner, len(r.text))
	prompt, text := []rune(oneLine(r.prompt)), []rune(oneLine(r.text))
	room := max(0, width-len(head))
	if over := len(prompt) + len(text) - room; over > 0 {
		cut := min(over, len(prompt))
		prompt, text = prompt[cut:], text[over-cut:]
	}
	return color + head + reset + dim + string(prompt) + reset + string(text)
}

// oneLine replaces newlines, tabs and all other characters outside printable ASCII by symbols that are one column wide.
func oneLine(s string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r == '\n':
			return '⏎'
		case r == '\t':
			return '→'
		case r < ' ' || r > '~':
			return '·'
		}
		return r
	}, s)
}

// clean makes text safe to print on a terminal. It keeps newlines, expands a tab to four spaces, and replaces every other unprintable
// character, such as ESC, by a dot.
func clean(s string) string {
	var b strings.Builder
	for i := 0; i < len(s); {
		r, n := utf8.DecodeRuneInString(s[i:])
		switch {
		case r == '\t':
			b.WriteString("    ")
		case r == '\n' || (unicode.IsPrint(r) && !(r == utf8.RuneError && n == 1)):
			b.WriteRune(r)
		default:
			b.WriteRune('·')
		}
		i += n
	}
	return b.String()
}

// tail shortens s to at most n runes, with an ellipsis in place of its beginning.
func tail(s string, n int) string {
	if r := []rune(s); len(r) > n {
		return "…" + string(r[len(r)-n+1:])
	}
	return s
}
