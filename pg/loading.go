package pg

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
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
		defer w.proc.guard()
		ticker := time.NewTicker(min(max(timeout/4, time.Millisecond), 5*time.Second))
		defer ticker.Stop()
		watch := experts.NewLoadWatch(timeout, w.proc.ground.Now(), experts.LoadedBytes())
		for {
			select {
			case <-ended:
				return
			case <-w.proc.life.ended():
				return
			case <-ticker.C:
			}
			if watch.Progresses(w.proc.ground.Now(), experts.LoadedBytes()) {
				w.proc.agent.Do(w.sendLoadNotice)
			}
		}
	}()
	return func() { close(ended) }
}

// sendLoadNotice runs on the event loop.
func (w *World) sendLoadNotice() {
	w.proc.loads.hear(w.proc.ground.Now())
	for _, peer := range w.peers.all() {
		var f device.Frame
		f.Kind, f.Group = wire.KindLoading, worldID
		_ = peer.Send(&f) // the next notice makes up for a lost one
	}
}
