package owner

import (
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Once a read or a write of a disk has taken hangTime, Syncs wait for it, so that the master sees the disk as slow.
const hangTime = 3 * time.Second

// syncer answers a disk's Syncs on a separate goroutine, so that other commands go on and many deletions and writes share one fsync.
type syncer struct {
	attachment *attachment
	running    sync.WaitGroup

	// The tier's lock guards these.
	asked, answered uint64
	busy            bool
}

// ask arranges for a Sync to be answered once the earlier deletions are durable. The caller holds the tier's lock.
func (x *syncer) ask(disk *Segment, number uint64) {
	x.asked = number
	if !x.busy {
		x.busy = true
		x.running.Go(func() {
			defer bug.Caught()
			x.run(disk, number)
		})
	}
}

func (x *syncer) run(disk *Segment, through uint64) {
	a := x.attachment
	for more := true; more; {
		disk.calls.awaitOlder(hangTime)
		err := disk.use(disk.volume.Flush)
		a.tier.mu.Lock()
		if err != nil && !disk.released { // withdraw the disk before answering, so that the master writes tombstones
			a.tier.fail(disk, err)
		}
		for x.answered < through {
			x.answered++
			a.send(protocol.Message{Op: protocol.Synced, Number: x.answered})
		}
		more = x.asked > through
		x.busy, through = more, x.asked
		a.tier.mu.Unlock()
		a.out.Flush()
	}
}

// calls tracks the reads and writes of a disk that are in progress, to detect a disk that hangs.
type calls struct {
	mu      sync.Mutex
	started map[chan struct{}]time.Time // each channel is closed when its call ends
}

// watch runs fn, and tracks it until it returns.
func (c *calls) watch(fn func() error) error {
	done := make(chan struct{})
	c.mu.Lock()
	if c.started == nil {
		c.started = map[chan struct{}]time.Time{}
	}
	c.started[done] = time.Now()
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.started, done)
		close(done)
	}()
	return fn()
}

// awaitOlder waits for the calls that have been running for longer than age.
func (c *calls) awaitOlder(age time.Duration) {
	var old []chan struct{}
	c.mu.Lock()
	for done, started := range c.started {
		if time.Since(started) > age {
			old = append(old, done)
		}
	}
	c.mu.Unlock()
	for _, done := range old {
		<-done
	}
}
