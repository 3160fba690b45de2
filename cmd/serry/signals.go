package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/cluster/launch"
)

// signals catches the signals that stop a command. It remembers them, so that it can pass them on to a launcher that is created later.
type signals struct {
	ctx    context.Context // cancelled by the first signal
	cancel context.CancelFunc
	again  chan struct{} // closed by the second signal
	got    chan os.Signal
	done   chan struct{}
	tasks  sync.WaitGroup
	window func(syscall.Signal) time.Duration // how long after a signal the same one counts as a duplicate

	mu       sync.Mutex
	launcher *launch.Launcher
	all      []syscall.Signal
	last     time.Time // when the latest signal in all arrived
}

// catch begins to receive the signals that stop a command: Ctrl-C, SIGTERM, SIGHUP, and the given ones.
func catch(more ...os.Signal) *signals { return catchWithWindow(duplicateWindow, more...) }

// catchForServer is catch for a server whose log tells the operator that a second signal skips the grace period.
func catchForServer() *signals {
	return catchWithWindow(func(syscall.Signal) time.Duration { return shortWindow })
}

func catchWithWindow(window func(syscall.Signal) time.Duration, more ...os.Signal) *signals {
	s := &signals{got: make(chan os.Signal, 8), done: make(chan struct{}), again: make(chan struct{}), window: window}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	// Catch SIGPIPE too, so that the launcher and its ranks keep running if the reader of our output exits.
	want := []os.Signal{os.Interrupt, syscall.SIGTERM, syscall.SIGPIPE}
	if !signal.Ignored(syscall.SIGHUP) { // it is ignored under nohup
		want = append(want, syscall.SIGHUP)
	}
	signal.Notify(s.got, append(want, more...)...)
	s.tasks.Go(func() {
		for {
			select {
			case sig := <-s.got:
				if sig, ok := sig.(syscall.Signal); ok && sig != syscall.SIGPIPE {
					s.take(sig)
				}
			case <-s.done:
				return
			}
		}
	})
	return s
}

// shortWindow covers a signal that is sent to both a process and its group, but not one that a person repeats.
const shortWindow = 200 * time.Millisecond

// duplicateWindow is how long after a signal the same one counts as a duplicate, and not as a request to skip the grace period.
// timeout(1) and systemd signal both the process and its group. The window for Ctrl-C is short, because a person may press it twice.
func duplicateWindow(sig syscall.Signal) time.Duration {
	if sig == syscall.SIGINT {
		return shortWindow
	}
	return 2 * time.Second
}

func (s *signals) take(sig syscall.Signal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := len(s.all); n > 0 && s.all[n-1] == sig && time.Since(s.last) < s.window(sig) {
		return
	}
	s.all, s.last = append(s.all, sig), time.Now()
	s.cancel()
	if s.launcher != nil {
		s.launcher.Stop(sig)
	}
	if len(s.all) == 2 {
		close(s.again)
		signal.Stop(s.got) // a third signal then kills this process, in case a rank survives even SIGKILL
	}
}

// deliver passes all past and future stop signals to l.
func (s *signals) deliver(l *launch.Launcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.launcher = l
	for _, sig := range s.all {
		l.Stop(sig)
	}
}

// forward passes SIGUSR1 and SIGUSR2 on to the ranks until release is called. They do not stop the job.
func (s *signals) forward(l *launch.Launcher) {
	got := make(chan os.Signal, 8)
	signal.Notify(got, syscall.SIGUSR1, syscall.SIGUSR2)
	s.tasks.Go(func() {
		defer signal.Stop(got)
		for {
			select {
			case sig := <-got:
				l.Forward(sig.(syscall.Signal))
			case <-s.done:
				return
			}
		}
	})
}

// parseSignals parses torchrun's --signals-to-handle. It returns the signals that stop the job besides SIGINT, SIGTERM and SIGHUP, and
// warnings about the parts of the list that it cannot honor.
func parseSignals(list string) (more []os.Signal, warnings []string) {
	lacking := []string{"SIGINT", "SIGTERM", "SIGHUP"}
	for _, name := range strings.Fields(strings.ReplaceAll(strings.ToUpper(list), ",", " ")) {
		name = "SIG" + strings.TrimPrefix(name, "SIG")
		lacking = slices.DeleteFunc(lacking, func(x string) bool { return x == name })
		switch sig := unix.SignalNum(name); sig {
		case syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGUSR1, syscall.SIGUSR2:
		case 0, syscall.SIGKILL, syscall.SIGSTOP, syscall.SIGPIPE, syscall.SIGCHLD, syscall.SIGURG: // the last three occur in normal operation
			warnings = append(warnings, fmt.Sprintf("ignoring %s in --signals-to-handle: it is not a signal that the launcher can handle", name))
		default:
			more = append(more, sig)
		}
	}
	if len(lacking) > 0 {
		warnings = append(warnings, fmt.Sprintf("handling %s too, although --signals-to-handle omits that: the ranks would outlive the launcher", strings.Join(lacking, ", ")))
	}
	return more, warnings
}

func (s *signals) first() syscall.Signal {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.all) == 0 {
		return 0
	}
	return s.all[0]
}

func (s *signals) release() {
	signal.Stop(s.got)
	close(s.done)
	s.tasks.Wait()
	s.cancel()
}
