package launch

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"
)

const (
	longestLine  = 64 << 10               // longer lines are split
	promptAfter  = 100 * time.Millisecond // how long a line stays open before it is taken for a prompt
	readSize     = 32 << 10
	drainTime    = 300 * time.Millisecond // how long to wait for more output after a rank's exit, from processes that share its pipe
	maxDrainTime = 3 * time.Second        // the limit for all of those waits together
)

// printer writes the lines of all ranks to the launcher's own output, one at a time, so that lines are not interleaved.
type printer struct {
	log *slog.Logger

	mu     sync.Mutex
	to     [2]io.Writer // stdout, stderr
	broken [2]bool
	open   *stream // its prompt is the last thing that was printed
}

// print writes a stream's line or prompt, of which so many bytes have been shown as a prompt.
func (p *printer) print(s *stream, text []byte, shown int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open == s {
		s.tagged = append(s.tagged[:0], text[shown:]...)
	} else {
		if p.open != nil {
			p.write(p.open.which, []byte{'\n'})
		}
		s.tagged = append(append(s.tagged[:0], s.tag...), text...)
	}
	p.write(s.which, s.tagged)
	p.open = nil
	if text[len(text)-1] != '\n' {
		p.open = s
	}
}

func (p *printer) write(which int, line []byte) {
	if p.broken[which] {
		return
	}
	if _, err := p.to[which].Write(line); err != nil {
		p.broken[which] = true
		p.log.Warn("cannot print the ranks' output any more; the ranks keep running", "err", err)
	}
}

// tag returns the prefix for a rank's lines.
func tag(rank int, color bool) string {
	if !color {
		return fmt.Sprintf("[%d] ", rank)
	}
	colors := [...]int{36, 33, 32, 35, 34, 31}
	return fmt.Sprintf("\x1b[%dm[%d]\x1b[0m ", colors[rank%len(colors)], rank)
}

// lineWriter splits its input into lines, and passes each to line with a final newline. A carriage return also ends a line, because
// progress bars write no newlines.
type lineWriter struct {
	line    func([]byte)
	buf     []byte
	afterCR bool
}

func (l *lineWriter) Write(b []byte) (int, error) {
	n := len(b)
	for len(b) > 0 {
		if l.afterCR && b[0] == '\n' {
			b = b[1:]
			l.afterCR = false
			continue
		}
		l.afterCR = false
		end := bytes.IndexAny(b, "\r\n")
		room := longestLine - len(l.buf)
		switch {
		case end >= 0 && end <= room:
			l.buf = append(l.buf, b[:end]...)
			l.afterCR = b[end] == '\r'
			if len(l.buf) > 0 || !l.afterCR {
				l.flush(true)
			}
			b = b[end+1:]
		case len(b) >= room:
			l.buf = append(l.buf, b[:room]...)
			l.flush(true)
			b = b[room:]
		default:
			l.buf = append(l.buf, b...)
			b = nil
		}
	}
	return n, nil
}

// flush passes on the buffered text as a line. It passes on an empty line only if always is set.
func (l *lineWriter) flush(always bool) {
	if len(l.buf) == 0 && !always {
		return
	}
	l.line(append(l.buf, '\n'))
	l.buf = l.buf[:0]
}

// logFile is the log file of one rank, which is kept across the rank's restarts.
type logFile struct {
	rank int
	log  *slog.Logger

	mu     sync.Mutex
	file   *os.File
	warned bool
}

func openLog(dir string, rank int, log *slog.Logger) *logFile {
	l := &logFile{rank: rank, log: log}
	var err error
	l.file, err = os.OpenFile(filepath.Join(dir, fmt.Sprintf("rank-%d.log", rank)), os.O_CREATE|os.O_TRUNC|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		l.warn(err)
	}
	return l
}

func (l *logFile) warn(err error) {
	if !l.warned {
		l.warned = true
		l.log.Warn("cannot write a log file; the rank keeps running", "rank", l.rank, "err", err)
	}
}

func (l *logFile) write(line []byte) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.file == nil {
		return
	}
	if _, err := l.file.Write(line); err != nil {
		l.warn(err)
	}
}

func (l *logFile) close() {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.file != nil {
		if err := l.file.Close(); err != nil {
			l.warn(err)
		}
		l.file = nil
	}
}

// stream is the pipe for the stdout or stderr of one rank process.
type stream struct {
	read, write *os.File
	lines       lineWriter
	ended       atomic.Bool // the rank is dead
	done        chan struct{}

	printer *printer
	which   int // 0 is stdout, and 1 is stderr
	tag     string
	tagged  []byte // for the printer
	prompts bool   // an open line is shown
	shown   int    // the bytes of the open line that have been shown
}

func newStream(p *printer, which int, tag string, hidden bool, log *logFile) (*stream, error) {
	r, wr, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	s := &stream{read: r, write: wr, done: make(chan struct{}), printer: p, which: which, tag: tag}
	s.lines.line = func(line []byte) {
		log.write(line)
		if !hidden {
			p.print(s, line, s.shown)
		}
		s.shown = 0
	}
	return s, nil
}

// copy forwards lines until all writers have closed the pipe, or until it has gone quiet after the rank's exit.
func (s *stream) copy() {
	defer close(s.done)
	defer func() { _ = s.read.Close() }()
	defer s.lines.flush(false)
	buf := make([]byte, readSize)
	var last time.Time
	for {
		if s.prompts {
			_ = s.read.SetReadDeadline(s.promptDue())
		}
		if s.ended.Load() {
			now := time.Now()
			if last.IsZero() {
				last = now.Add(maxDrainTime)
			}
			if now.After(last) {
				return
			}
			_ = s.read.SetReadDeadline(now.Add(drainTime))
		}
		n, err := s.read.Read(buf)
		_, _ = s.lines.Write(buf[:n])
		if errors.Is(err, os.ErrDeadlineExceeded) && last.IsZero() {
			s.showPrompt()
			continue // either a prompt is due, or end has set that deadline to wake this read
		}
		if err != nil {
			return
		}
	}
}

// promptDue returns when the open line is to be shown, or the zero time.
func (s *stream) promptDue() time.Time {
	if len(s.lines.buf) == s.shown {
		return time.Time{}
	}
	return time.Now().Add(promptAfter)
}

func (s *stream) showPrompt() {
	if s.prompts && len(s.lines.buf) > s.shown {
		s.printer.print(s, s.lines.buf, s.shown)
		s.shown = len(s.lines.buf)
	}
}

// end waits for the last lines of a rank that has exited.
func (s *stream) end() {
	s.ended.Store(true)
	_ = s.read.SetReadDeadline(time.Now().Add(drainTime))
	<-s.done
}
