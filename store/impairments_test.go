//go:build linux

package store_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

// The faults of this file leave every process alive, or bring back an older state. A cache may lose any value, so the histories cannot
// show all that goes wrong here. Some faults therefore put sentinels: objects that the workload leaves alone, and that must be kept.

// relay carries the connections of an owner to the master. Locking a direction holds its bytes back, as a one-way partition does.
type relay struct {
	address    string
	directions [2]sync.RWMutex
}

func newRelay(t *testing.T, to string) *relay {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	r := &relay{address: l.Addr().String()}
	go func() {
		for near, err := l.Accept(); err == nil; near, err = l.Accept() {
			if far, err := net.Dial("tcp", to); err != nil {
				_ = near.Close()
			} else {
				go carry(far, near, &r.directions[0])
				go carry(near, far, &r.directions[1])
			}
		}
	}()
	return r
}

func carry(to, from net.Conn, gate *sync.RWMutex) {
	defer to.Close()
	for buffer := make([]byte, 64*kib); ; {
		n, err := from.Read(buffer)
		gate.RLock()
		_, _ = to.Write(buffer[:n])
		gate.RUnlock()
		if err != nil {
			return
		}
	}
}

// slowSegments says that so many segments are slow or away.
func slowSegments(n int) func(info.Pool) bool {
	return func(s info.Pool) bool {
		return len(slices.DeleteFunc(s.Segments, func(x info.Segment) bool { return x.State != "slow" && x.State != "away" })) >= n
	}
}

// partition stops one direction between the master and the first owner, whom the clients still reach.
func (c *cluster) partition(int) {
	direction := &c.relay.directions[rand.IntN(2)]
	direction.Lock()
	defer direction.Unlock()
	awaitPool(c.t, c.observer, "the owner is slow", slowSegments(2))
	dwell()
	dwell()
}

// putSentinels stores sentinels, and returns their keys and a function that removes them.
func (c *cluster) putSentinels(n, size int, options store.PutOptions) (keys []string, remove func()) {
	var items []store.Item
	for i := range n {
		key := fmt.Sprint("sentinel-", i)
		keys, items = append(keys, key), append(items, store.Item{Key: key, Buffers: [][]byte{value(key, size)}})
	}
	options.Replace = true
	eventually(c.t, "the sentinels are stored", func() bool { return c.observer.PutBatch(ctx, items, options) == nil })
	return keys, func() {
		_, err := c.observer.RemoveMatching(ctx, "^sentinel-", force)
		require.NoError(c.t, err)
	}
}

// inTier returns the keys that have a copy on a disk, or else in memory.
func (c *cluster) inTier(keys []string, disk bool) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		x, _ := c.observer.Stat(ctx, key)
		return !slices.ContainsFunc(x.Copies, func(at info.Copy) bool { return at.Disk == disk })
	})
}

func (c *cluster) awaitOnDisks(keys []string) {
	eventually(c.t, "all sentinels are on a disk", func() bool { return len(c.inTier(keys, true)) == len(keys) })
}

// startGuest adds an owner of memory alone, whom the caller kills.
func (c *cluster) startGuest(memory int64) *process {
	return startClient(c.t, store.Config{Master: c.masterCfg.Listen, Name: "guest", Memory: memory, Timeout: patience})
}

// pause stops processes, and returns a function that continues them.
func pause(processes ...*process) (resume func()) {
	for _, p := range processes {
		p.stop()
	}
	return func() {
		for _, p := range processes {
			p.Signal(syscall.SIGCONT)
		}
	}
}

// pauseDisks puts objects while every owner of a disk is slow. They must reach a disk afterwards.
func (c *cluster) pauseDisks(int) {
	guest := c.startGuest(4 * mib)
	defer guest.kill()
	resume := pause(c.owners[:]...)
	awaitPool(c.t, c.observer, "the owners are slow", slowSegments(c.segments()))
	keys, remove := c.putSentinels(40, 100, store.PutOptions{Pin: info.HardPin, Preferred: []string{"guest"}})
	resume()
	c.awaitOnDisks(keys)
	remove()
}

// awaitRest waits for the evictions and copies that earlier puts and gets have caused.
func (c *cluster) awaitRest() {
	var last info.Counters
	eventually(c.t, "the pool is at rest", func() bool {
		time.Sleep(300 * time.Millisecond)
		s, err := c.observer.Status(ctx)
		last, s.Counters = s.Counters, last
		return err == nil && s.Counters == last
	})
}

// joinSmallOwner adds an owner that has room for few of the replicas that are missing. Without puts, that must evict nothing.
func (c *cluster) joinSmallOwner(int) {
	resume := pause(c.workers[:]...)
	c.awaitRest()
	keys, remove := c.putSentinels(16, 16*kib, store.PutOptions{Replicas: len(c.owners) + 1})
	c.awaitRest()
	before := c.inTier(keys, false)
	guest := c.startGuest(64 * kib)
	defer guest.kill()
	dwell()
	require.Equal(c.t, before, c.inTier(before, false), "a small owner has caused evictions")
	resume()
	dwell()
	remove()
}

// wipeWhileAway removes by many patterns that match nothing, while the only copies of the sentinels are on a disk that is away.
func (c *cluster) wipeWhileAway(i int) {
	keys, remove := c.putSentinels(10, 100, store.PutOptions{Pin: info.HardPin, Preferred: []string{ownerName(i)}})
	c.awaitOnDisks(keys)
	c.owners[i].kill()
	awaitPool(c.t, c.observer, "its disk is away", away)
	for n := range 70 {
		_, err := c.observer.RemoveMatching(ctx, fmt.Sprintf("^request-%d/", n), force)
		require.NoError(c.t, err)
	}
	c.startOwner(i)
	require.Equal(c.t, keys, c.inTier(keys, true), "removals of other keys have removed sentinels")
	remove()
}

// restoreState starts the master from a backup. If it refuses to go on, it gets its newest state back.
func (c *cluster) restoreState(int) {
	c.master.kill()
	older := c.masterCfg
	older.Dir = backUp(c.t, older.Dir)
	c.master = startMaster(c.t, c.masterCfg)
	c.heal()
	spent := slices.Repeat([]store.Item{{Key: "never put"}}, 5000) // each takes a version that the backup would give out again
	require.NotErrorIs(c.t, c.observer.RemoveBatch(ctx, spent, force), store.ErrUnavailable)
	keys, remove := c.putSentinels(10, 100, store.PutOptions{Pin: info.HardPin})
	dwell()
	c.master.kill()
	c.master = startMaster(c.t, older)
	refused := false
	awaitPool(c.t, c.observer, "the master refuses or serves", func(s info.Pool) bool {
		refused = stale(s)
		return refused || settled(c.segments())(s)
	})
	dwell()
	if refused {
		c.restartMaster()
	} else {
		c.masterCfg = older
	}
	c.heal()
	remove()
	require.Empty(c.t, c.inTier(keys, false), "a removal has had no effect")
}

// restoreDisk offers the backup of an owner's disk to the pool, and then restarts the owner.
func (c *cluster) restoreDisk(i int) {
	identity := func(dir string) []byte {
		b, err := os.ReadFile(filepath.Join(dir, "serry.volume"))
		require.NoError(c.t, err)
		return b
	}
	c.owners[i].kill()
	older := c.ownerConfig(i)
	older.DiskDir, older.Memory, older.Log = backUp(c.t, c.dirs[i]), 0, quiet
	defer os.RemoveAll(older.DiskDir)
	c.startOwner(i)
	c.heal()
	eventually(c.t, "the disk has a new revision", func() bool { return !bytes.Equal(identity(c.dirs[i]), identity(older.DiskDir)) })
	keys, remove := c.putSentinels(10, 100, store.PutOptions{Pin: info.HardPin, Preferred: []string{ownerName(i)}})
	c.awaitOnDisks(keys) // the disk has confirmed its revision before that
	remove()
	dwell()
	c.owners[i].kill()
	if accepted, err := store.Open(ctx, older); err == nil {
		dwell()
		require.NoError(c.t, accepted.Close())
		c.t.Error("the older copy of a disk was accepted")
	} else {
		require.ErrorContains(c.t, err, "is an older copy")
	}
	c.startOwner(i)
}

// mountFreezable mounts a file system of 16 MiB that can be frozen, and reports whether that is possible here.
func mountFreezable(t *testing.T, dir string) bool {
	script := `truncate -s 16M "$1" && mkfs.ext4 -q -m 0 "$1" && mount -o loop "$1" "$2" && rmdir "$2/lost+found"`
	out, err := exec.Command("sh", "-c", script, "sh", filepath.Join(t.TempDir(), "image"), dir).CombinedOutput()
	if err != nil {
		t.Logf("no disk will hang, because a loop device cannot be mounted: %v: %s", err, out)
	}
	return err == nil
}

// hang freezes the file system of the last owner's disk. That owner's memory must go on serving.
func (c *cluster) hang(int) {
	i := len(c.owners) - 1
	freezer := exec.Command("sh", "-c", `fsfreeze -f "$1" && { echo; cat; fsfreeze -u "$1"; }`, "sh", c.dirs[i]) // thaws also if the test dies
	thaw, err := freezer.StdinPipe()
	require.NoError(c.t, err)
	frozen, err := freezer.StdoutPipe()
	require.NoError(c.t, err)
	require.NoError(c.t, freezer.Start())
	defer func() {
		_ = thaw.Close()
		require.NoError(c.t, freezer.Wait())
	}()
	_, err = io.ReadFull(frozen, make([]byte, 1))
	require.NoError(c.t, err)
	keys, remove := c.putSentinels(10, 100, store.PutOptions{Pin: info.HardPin, Preferred: []string{ownerName(i)}})
	time.Sleep(1500 * time.Millisecond)
	for _, key := range keys {
		holds(c.t, c.observer, key, value(key, 100))
	}
	remove()
}

// startLate stops the master and then an owner, which returns after the others have worked without it.
func (c *cluster) startLate(i int, stopMaster func()) {
	keys, remove := c.putSentinels(10, 100, store.PutOptions{Pin: info.HardPin, Preferred: []string{ownerName(i)}})
	c.awaitOnDisks(keys)
	stopMaster()
	c.owners[i].do("close")
	c.owners[i].kill()
	c.master = startMaster(c.t, c.masterCfg)
	require.NotErrorIs(c.t, c.observer.Remove(ctx, keys[0], force), store.ErrUnavailable)
	dwell()
	c.startOwner(i)
	c.heal()
	require.Equal(c.t, keys[1:], c.inTier(keys, true))
	remove()
}

// startWithoutDisk restarts an owner while its disk cannot be opened, and again when it can.
func (c *cluster) startWithoutDisk(i int) {
	c.owners[i].kill()
	index := filepath.Join(c.dirs[i], "serry.index")
	require.NoError(c.t, errors.Join(os.Rename(index, index+".kept"), os.Mkdir(index, 0o700)))
	c.startOwner(i)
	awaitPool(c.t, c.observer, "the disk is shown as failed", failing(c.dirs[i]))
	dwell()
	c.owners[i].kill()
	require.NoError(c.t, errors.Join(os.Remove(index), os.Rename(index+".kept", index)))
	c.startOwner(i)
}

// failWrites makes every write to the values of a disk fail for a while, and then restarts its owner.
func (c *cluster) failWrites(i int) {
	c.owners[i].do("break-disk")
	eventually(c.t, "the disk is shown as failing", func() bool {
		_, remove := c.putSentinels(10, 100, store.PutOptions{Preferred: []string{ownerName(i)}})
		defer remove()
		dwell()
		s, err := c.observer.Status(ctx)
		return err == nil && failing(c.dirs[i])(s)
	})
	c.owners[i].kill()
	c.startOwner(i)
}
