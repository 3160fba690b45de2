package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
)

// Options are the settings that all benchmarks share.
type Options struct {
	// Self is the command line that starts a rank. With one more argument appended, it must lead to a call of Rank.
	Self []string
	// Killable is like Self for a binary with fault points, which failover needs. If it is nil, Self must have them.
	Killable []string
	// Progress receives progress messages. It may be nil.
	Progress io.Writer
	// Profile is a directory for a CPU profile of each rank, "" for none.
	Profile string
	// Keep is a directory in which the ranks' output is saved after a failure, or "" for none.
	Keep string

	env []string // set by useReno
}

// environ returns the environment of a child process.
func (o *Options) environ(more ...string) []string { return slices.Concat(os.Environ(), o.env, more) }

// crew manages the child processes of one benchmark, and the temporary directory that serves as their rendezvous. Their output arrives as
// events on one channel.
type crew struct {
	o      Options
	ctx    context.Context
	dir    string
	world  string // the rendezvous of the current world, a subdirectory of dir
	worlds int
	events chan event
	over   chan struct{}
	all    []*proc
	hosts  []*harness.Host // the hosts over which the ranks are divided in blocks; if empty, all run on this one
}

// event is a line that a process has printed, or the exit of the process.
type event struct {
	p    *proc
	text string
	end  bool
}

func (e event) cut(prefix string) (string, bool) {
	if e.end {
		return "", false
	}
	return strings.CutPrefix(e.text, prefix)
}

func newCrew(ctx context.Context, o Options) (*crew, error) {
	dir, err := os.MkdirTemp("", "serry-bench-")
	if err != nil {
		return nil, err
	}
	c := &crew{o: o, ctx: ctx, dir: dir, events: make(chan event, 1024), over: make(chan struct{})}
	return c, c.fresh()
}

// fresh creates a new rendezvous directory, so that the next ranks form a new world.
func (c *crew) fresh() error {
	c.worlds++
	c.world = fmt.Sprintf("%s/%d", c.dir, c.worlds)
	return os.Mkdir(c.world, 0o700)
}

// close ends all processes and removes the directory.
func (c *crew) close() {
	close(c.over)
	c.endAll()
	_ = os.RemoveAll(c.dir)
}

func (c *crew) endAll() {
	for _, p := range c.all {
		p.kill()
	}
	for _, p := range c.all {
		<-p.done
	}
	c.all = c.all[:0]
}

// restart kills all processes, discards their pending events, and prepares a new world.
func (c *crew) restart() error {
	for _, p := range c.all {
		p.kill()
	}
	for _, p := range c.all {
		for ended := false; !ended; {
			select {
			case <-c.events:
			case <-p.done:
				ended = true
			}
		}
	}
	c.all = c.all[:0]
	for len(c.events) > 0 {
		<-c.events
	}
	return c.fresh()
}

// proc is a child process: a rank, or a launcher of ranks.
type proc struct {
	*harness.Proc
	rank int
	args rankArgs
	host *harness.Host
	cmd  *exec.Cmd
	done chan struct{} // closed when it has ended and all its lines have become events
}

func (p *proc) stderr() string { return strings.TrimSpace(p.Stderr()) }

// start starts a rank. The rank exits when its standard input is closed, so it does not outlive this process.
func (c *crew) start(a rankArgs) (*proc, error) {
	a.Dir, a.Profile = c.world, c.o.Profile
	var on *harness.Host
	if len(c.hosts) > 0 {
		on = c.hosts[a.Rank*len(c.hosts)/a.Size]
		a.Listen = on.IP
	}
	text, err := json.Marshal(a)
	if err != nil {
		return nil, err
	}
	p := &proc{rank: a.Rank, args: a, host: on}
	return p, c.launch(p, append(c.o.Self[:len(c.o.Self):len(c.o.Self)], string(text)), nil)
}

// launch starts a process with a command line, and adds env to its environment.
func (c *crew) launch(p *proc, line, env []string) (err error) {
	p.done, p.cmd = make(chan struct{}), exec.Command(line[0], line[1:]...)
	p.cmd.Env = c.o.environ(env...)
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // so that Ctrl-C reaches only this process
	if p.host != nil {
		p.host.In()(p.cmd)
	}
	if p.Proc, err = harness.Spawn(fmt.Sprint("rank ", p.rank), p.cmd); err != nil {
		return fmt.Errorf("bench: %w", err)
	}
	c.all = append(c.all, p)
	go func() {
		p.Follow(func(line string) { c.put(event{p: p, text: line}) })
		close(p.done)
		c.put(event{p: p, end: true})
	}()
	return nil
}

func (c *crew) put(e event) {
	select {
	case c.events <- e:
	case <-c.over:
	}
}

func (p *proc) kill() { p.Signal(syscall.SIGKILL) }

// end sends SIGTERM, which lets a launcher stop its own children too.
func (p *proc) end() { p.Signal(syscall.SIGTERM) }

func (p *proc) ended() string {
	s := fmt.Sprintf("rank %d exited (%v)", p.rank, p.cmd.ProcessState)
	if t := p.stderr(); t != "" {
		s += ": " + t[:min(len(t), 2000)]
	}
	return s
}

var errTimeout = errors.New("timed out")

// next returns the next event. It fails with errTimeout after d, or when the crew's context ends.
func (c *crew) next(d time.Duration) (event, error) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case e := <-c.events:
		return e, nil
	case <-c.ctx.Done():
		return event{}, c.ctx.Err()
	case <-t.C:
		return event{}, errTimeout
	}
}

// gather waits for at most d until each of ps has printed a line with the prefix, and passes the rest of that line to f. It fails if a
// process exits first. Other lines go to other. Both functions may be nil.
func (c *crew) gather(ps []*proc, prefix string, d time.Duration, f func(p *proc, rest string) error, other func(p *proc, text string)) error {
	missing := map[*proc]bool{}
	for _, p := range ps {
		missing[p] = true
	}
	until := time.Now().Add(d)
	for len(missing) > 0 {
		e, err := c.next(time.Until(until))
		switch {
		case errors.Is(err, errTimeout):
			s := ""
			for p := range missing {
				s += fmt.Sprintf("; rank %d %s", p.rank, p.stderr())
			}
			return fmt.Errorf("bench: %d ranks did not report %q within %v%s", len(missing), strings.TrimSpace(prefix), d, s)
		case err != nil:
			return err
		}
		rest, ok := e.cut(prefix)
		switch {
		case ok && missing[e.p]:
			delete(missing, e.p)
			if f != nil {
				if err := f(e.p, rest); err != nil {
					return err
				}
			}
		case e.end && missing[e.p]:
			return fmt.Errorf("bench: %s", e.p.ended())
		case !e.end && other != nil:
			other(e.p, e.text)
		}
	}
	return nil
}

// startRanks starts the n initial ranks of a world.
func (c *crew) startRanks(n int, a rankArgs) ([]*proc, error) {
	var ps []*proc
	for r := range n {
		a.Rank, a.Size = r, n
		p, err := c.start(a)
		if err != nil {
			return ps, err
		}
		ps = append(ps, p)
	}
	return ps, nil
}
