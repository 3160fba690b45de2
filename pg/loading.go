package pg

import (
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/experts"
)

// loadNotices keeps a member that loads weights from being late. It sends notices while its load progresses, and each
// notice restarts the timeouts of all members. That also covers a rank which waits for the loader in another group.
// Ranks that die or stop are still found by their heartbeats.
type loadNotices struct {
	heardAt atomic.Int64 // the time of the last notice, or 0
}

func (n *loadNotices) hear(now time.Duration) { n.heardAt.Store(int64(now)) }

// excuses reports whether a notice has come within the timeout.
func (n *loadNotices) excuses(now, timeout time.Duration) bool {
	heardAt := time.Duration(n.heardAt.Load())
	return heardAt != 0 && now-heardAt < timeout
}

// Loading sends notices until done is called, or the load has stalled. timeout is that of the operations which wait for it.
func (p epPort) Loading(timeout time.Duration) (done func()) {
	w, ended := p.g.w, make(chan struct{})
	go func() {
		defer bug.Caught()
		ticker := time.NewTicker(min(max(timeout/4, time.Millisecond), 5*time.Second))
		defer ticker.Stop()
		watch := experts.NewLoadWatch(timeout, w.proc.ground.Now(), loadedBytes())
		for {
			select {
			case <-ended:
				return
			case <-w.proc.life.ended():
				return
			case <-ticker.C:
			}
			if watch.Progresses(w.proc.ground.Now(), loadedBytes()) {
				w.proc.loads.hear(w.proc.ground.Now())
				w.proc.agent.Do(func() { w.notifyAll(wire.KindLoading) })
			}
		}
	}()
	return func() { close(ended) }
}

// loadedBytes grows while this process reads or writes storage, or fills more memory than it has ever had.
// It does not count sockets, on which heartbeats arrive.
func loadedBytes() int64 {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // it fails only for bad arguments
	return 512*int64(u.Inblock+u.Oublock) + 1024*int64(u.Maxrss)
}

// notifyAll sends an empty frame to all other members, unless their links are full. It runs on the event loop.
func (w *World) notifyAll(kind wire.Kind) {
	for _, peer := range w.peers.all() {
		var f device.Frame
		f.Kind, f.Group = kind, worldID
		_ = peer.Send(&f)
	}
}
