// Package exits lets a launcher tell other hosts at once that one of its ranks has exited. Without it, the death of a host's only
// rank is noticed only after the heartbeat limit.
//
// A rank keeps a connection to its launcher's Unix socket, and sends the other members with each view. The kernel closes
// that connection when the process ends, wherever it is among the launcher's descendants. The launcher then reports the exit to the
// members of the last list. A report that is lost only costs time.
//
// The launcher also reports a rank that dumps core. It tells this host's members too, which may not see that process.
package exits

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/coredump"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/mesh"
)

// contacts is the list that a rank sends to its launcher, as JSON: the members to notify if the rank exits.
type contacts struct {
	World   [16]byte
	Key     []byte
	Self    mesh.Nonce
	Members []contact // lowest rank first, since that one coordinates the view change
}

// contact is the identity and address of another member.
type contact struct {
	Nonce mesh.Nonce
	TCP   string
	Local bool // the kernel tells it of an exit
}

const (
	reportTimeout = time.Second // after this time the members have noticed the missing heartbeats anyway
	reportsAtOnce = 32
	dumpPoll      = 250 * time.Millisecond
)

// Watcher receives the ranks' lists in the launcher, and reports their exits.
type Watcher struct {
	log      *slog.Logger
	listener net.Listener    // nil if the socket could not be opened
	ctx      context.Context // ends with Close
	cancel   context.CancelFunc
	tasks    sync.WaitGroup
}

// Watch listens for the ranks. If it cannot, the Watcher does nothing.
func Watch(log *slog.Logger) *Watcher {
	w := &Watcher{log: log}
	w.ctx, w.cancel = context.WithCancel(context.Background())
	listener, err := listen("@serry-run-" + rand.Text())
	if err != nil {
		log.Info("other hosts will notice a rank's exit only by its heartbeats", "err", err)
		return w
	}
	w.listener = listener
	w.tasks.Go(func() {
		defer bug.Caught()
		w.accept()
	})
	return w
}

// listen opens an abstract Unix socket. It fails on systems other than Linux, which would create a file of that name.
func listen(name string) (net.Listener, error) {
	if runtime.GOOS != "linux" {
		return nil, errors.ErrUnsupported
	}
	return net.Listen("unix", name)
}

// Env returns the entry of a rank's environment that leads to this Watcher.
func (w *Watcher) Env() string {
	if w.listener == nil {
		return knob.LauncherSocket.Name() + "="
	}
	return knob.LauncherSocket.Name() + "=" + w.listener.Addr().String()
}

// Close waits for the reports on ranks that have exited. Ranks that are still running are not reported.
func (w *Watcher) Close() {
	w.cancel()
	if w.listener != nil {
		_ = w.listener.Close()
	}
	w.tasks.Wait()
}

func (w *Watcher) accept() {
	for w.ctx.Err() == nil {
		c, err := w.listener.Accept()
		if err != nil { // closed, or out of descriptors
			select {
			case <-w.ctx.Done():
			case <-time.After(100 * time.Millisecond):
			}
			continue
		}
		w.tasks.Go(func() {
			defer bug.Caught()
			w.follow(c)
		})
	}
}

// follow reads one rank's lists until its connection ends.
func (w *Watcher) follow(c net.Conn) {
	defer c.Close()
	pid, err := peernet.PeerPID(c)
	if err != nil { // the peer belongs to another user
		return
	}
	// The launcher exits right after its last rank. Keep reading briefly after Close, so that this rank's exit is not missed.
	defer context.AfterFunc(w.ctx, func() { _ = c.SetReadDeadline(time.Now().Add(100 * time.Millisecond)) })()
	var last atomic.Pointer[contacts]
	last.Store(&contacts{})
	ended := make(chan struct{})
	defer close(ended)
	w.tasks.Go(func() {
		defer bug.Caught()
		if awaitCoreDump(pid, ended) {
			w.report(last.Load(), true)
		}
	})
	for d := json.NewDecoder(c); err == nil; {
		var next contacts
		err = d.Decode(&next)
		if err == nil {
			last.Store(&next)
		}
	}
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		w.report(last.Load(), false)
	}
}

// awaitCoreDump reports whether a process has begun to dump core before ended is closed.
func awaitCoreDump(pid int, ended <-chan struct{}) bool {
	var proc coredump.Reader
	for wait := dumpPoll; ; {
		select {
		case <-ended:
			return false
		case <-time.After(wait):
		}
		if !proc.InProgress(pid) {
			wait = dumpPoll
		} else if wait == coredump.Settle {
			return true
		} else {
			wait = coredump.Settle
		}
	}
}

func (w *Watcher) report(c *contacts, dumps bool) {
	send := mesh.ReportExit
	if dumps {
		send = mesh.ReportCoreDump
	}
	ctx, cancel := context.WithTimeout(context.Background(), reportTimeout)
	defer cancel()
	var reports sync.WaitGroup
	room := make(chan struct{}, reportsAtOnce)
	for _, m := range c.Members {
		if m.Local && !dumps {
			continue
		}
		room <- struct{}{}
		reports.Go(func() {
			defer bug.Caught()
			defer func() { <-room }()
			err := send(ctx, mesh.Question{World: c.World, Key: c.Key, Nonce: m.Nonce, TCP: m.TCP}, c.Self)
			if err != nil {
				w.log.Debug("cannot report a rank's exit", "to", m.TCP, "err", err)
			}
		})
	}
	reports.Wait()
}
