package harness

import (
	"bufio"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"time"
)

// Proc is a child process whose output is captured. mu guards the fields below it.
type Proc struct {
	Name string
	cmd  *exec.Cmd
	in   io.WriteCloser
	done chan struct{}
	err  error

	mu         sync.Mutex
	lines      []string
	stderrText strings.Builder
	more       chan struct{}
}

// commandHosts records the Host on which a command is to run. Other commands run in our own namespace.
var commandHosts sync.Map // maps *exec.Cmd to *Host

// Spawn starts a process with pipes for its standard input, output and error. The caller must make sure that the process ends.
func Spawn(name string, cmd *exec.Cmd, opts ...Option) (*Proc, error) {
	for _, o := range opts {
		o(cmd)
	}
	p := &Proc{Name: name, cmd: cmd, done: make(chan struct{}), more: make(chan struct{})}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if p.in, err = cmd.StdinPipe(); err != nil {
		return nil, err
	}
	cmd.Stderr = &stderr{p}
	if h, ok := commandHosts.LoadAndDelete(cmd); ok {
		err = h.(*Host).Start(cmd)
	} else {
		err = cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("starting %s: %w", name, err)
	}
	go p.listen(out)
	return p, nil
}

func (p *Proc) listen(out io.Reader) {
	sc := bufio.NewScanner(out)
	sc.Buffer(nil, 1<<24)
	for sc.Scan() {
		p.mu.Lock()
		p.lines = append(p.lines, sc.Text())
		close(p.more)
		p.more = make(chan struct{})
		p.mu.Unlock()
	}
	p.err = p.cmd.Wait()
	p.mu.Lock()
	close(p.more)
	p.more = make(chan struct{})
	close(p.done)
	p.mu.Unlock()
}

// stderr collects about the first MiB of a process's standard error.
type stderr struct{ p *Proc }

func (s *stderr) Write(b []byte) (int, error) {
	s.p.mu.Lock()
	defer s.p.mu.Unlock()
	if s.p.stderrText.Len() < 1<<20 {
		s.p.stderrText.Write(b)
	}
	return len(b), nil
}

// Pid returns the process id.
func (p *Proc) Pid() int { return p.cmd.Process.Pid }

// Done returns a channel that is closed when the process has ended and all of its output has been read.
func (p *Proc) Done() <-chan struct{} { return p.done }

// Ended reports whether Done's channel is closed.
func (p *Proc) Ended() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// Crashed reports whether the process's standard error shows a data race, a panic or a fatal error. Call it after the process has ended.
func (p *Proc) Crashed() bool {
	out := "\n" + p.Stderr()
	return strings.Contains(out, "WARNING: DATA RACE") || strings.Contains(out, "\nfatal error: ") || strings.Contains(out, "\npanic: ")
}

// Signal sends s to the process, unless it has ended.
func (p *Proc) Signal(s syscall.Signal) {
	if !p.Ended() {
		_ = p.cmd.Process.Signal(s)
	}
}

// Tell writes a line to the process's standard input.
func (p *Proc) Tell(format string, a ...any) error {
	if _, err := fmt.Fprintf(p.in, format+"\n", a...); err != nil {
		return fmt.Errorf("telling %s: %w", p.Name, err)
	}
	return nil
}

// Wait waits at most d for the process to end, and returns its exit code, which is -1 after a signal. If the process failed or is still
// running, it also returns an error that includes its standard error.
func (p *Proc) Wait(d time.Duration) (int, error) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-p.done:
		code := p.cmd.ProcessState.ExitCode()
		if p.err != nil {
			return code, fmt.Errorf("%s: %w\n%s", p.Name, p.err, p.Stderr())
		}
		return code, nil
	case <-t.C:
		return 0, fmt.Errorf("%s still runs after %v\nlines: %s\nstderr: %s", p.Name, d, strings.Join(p.Lines(), "\n"), p.Stderr())
	}
}

// Line waits at most d for an output line with the prefix, and returns the rest of that line.
func (p *Proc) Line(prefix string, d time.Duration) (rest string, err error) {
	_, err = p.Find(0, d, func(line string) (ok bool) {
		rest, ok = strings.CutPrefix(line, prefix)
		return ok
	})
	if err != nil {
		return "", fmt.Errorf("line %q: %w", prefix, err)
	}
	return rest, nil
}

// Find waits at most d for an output line, at index n or later, for which the function is returns true. It returns that line's index.
func (p *Proc) Find(n int, d time.Duration, is func(line string) bool) (at int, err error) {
	timeout := time.NewTimer(d)
	defer timeout.Stop()
	for at = n; ; {
		p.mu.Lock()
		for ; at < len(p.lines); at++ {
			if is(p.lines[at]) {
				p.mu.Unlock()
				return at, nil
			}
		}
		more, ended := p.more, p.Ended() // under the lock, or the last lines could be missed
		p.mu.Unlock()
		if ended {
			return at, fmt.Errorf("%s ended (%v) without it\n%s", p.Name, p.err, p.Stderr())
		}
		select {
		case <-more:
		case <-timeout.C:
			return at, fmt.Errorf("%s did not print it in %v\nlines: %s\nstderr: %s", p.Name, d, strings.Join(p.Lines(), "\n"), p.Stderr())
		}
	}
}

// Follow calls f with each line that the process prints, and returns after the last one.
func (p *Proc) Follow(f func(line string)) {
	for at := 0; ; {
		p.mu.Lock()
		lines, more, ended := p.lines[at:], p.more, p.Ended()
		p.mu.Unlock()
		for _, line := range lines {
			f(line)
		}
		if ended {
			return
		}
		at += len(lines)
		<-more
	}
}

// Lines returns the lines that the process has printed to its standard output so far.
func (p *Proc) Lines() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return append([]string(nil), p.lines...)
}

// Count returns the number of lines printed so far.
func (p *Proc) Count() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.lines)
}

// Stderr returns what the process has written to its standard error so far.
func (p *Proc) Stderr() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.stderrText.String()
}
