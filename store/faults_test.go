//go:build linux

package store_test

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

// cluster is a master, three unequal owners of memory and a disk, and three clients that run the workload, each in its own process. The
// last owner has a second disk.
type cluster struct {
	t         *testing.T
	masterCfg master.Config
	master    *process
	observer  *store.Client
	owners    [3]*process
	dirs      [3]string
	secondDir string
	fillable  bool   // the disks are small file systems of their own
	freezable bool   // that of the last one can hang
	relay     *relay // of the first owner
	workers   [3]*process
	ended     []*process // workers
	noVerify  bool       // the workers skip checksums, which would hide a read under a broken lease
}

func newCluster(t *testing.T, withLoopDevice, noVerify bool) *cluster {
	c := &cluster{t: t, masterCfg: master.Config{Dir: t.TempDir(), LeaseTime: 100 * time.Millisecond}, secondDir: t.TempDir()}
	c.noVerify = noVerify
	c.master = startMaster(t, c.masterCfg)
	c.masterCfg.Listen = c.master.address
	c.observer, c.relay = open(t, store.Config{Master: c.master.address, Timeout: patience}), newRelay(t, c.master.address)
	for i := range c.owners {
		c.dirs[i] = t.TempDir()
		c.freezable = withLoopDevice && i == len(c.owners)-1 && mountFreezable(t, c.dirs[i])
		c.fillable = c.freezable || syscall.Mount("tmpfs", c.dirs[i], "tmpfs", 0, "size=16m") == nil
		if c.fillable {
			t.Cleanup(func() { _ = syscall.Unmount(c.dirs[i], syscall.MNT_DETACH) })
		}
		c.startOwner(i)
	}
	for i := range c.workers {
		c.startWorker(i)
	}
	return c
}

func ownerName(i int) string { return fmt.Sprint("owner-", i) }

func (c *cluster) ownerConfig(i int) store.Config {
	cfg := store.Config{Master: c.masterCfg.Listen, Name: ownerName(i), Memory: int64(2+i) * mib, DiskDir: c.dirs[i], DiskBytes: 4 * mib, Timeout: patience}
	if i == 0 {
		cfg.Master, cfg.Links = c.relay.address, "tcp"
	}
	return cfg
}

func (c *cluster) startOwner(i int) {
	cfg := clientConfig{Config: c.ownerConfig(i)}
	if i == len(c.owners)-1 {
		cfg.SecondDisk = c.secondDir
	}
	c.owners[i] = startProcess(c.t, "client", cfg)
}

func (c *cluster) segments() int { return 2*len(c.owners) + 1 }

func (c *cluster) startWorker(i int) {
	cfg := store.Config{Master: c.masterCfg.Listen, Links: []string{"auto", "auto", "tcp"}[i], Timeout: patience}
	cfg.NoVerify = c.noVerify
	c.workers[i] = startProcess(c.t, "workload", cfg)
}

func (c *cluster) restartMaster() {
	c.master.kill()
	c.master = startMaster(c.t, c.masterCfg)
}

func dwell() { time.Sleep(100*time.Millisecond + rand.N(300*time.Millisecond)) }

func (c *cluster) faults() map[string]func(i int) {
	stopped := func(p *process, meanwhile func()) {
		defer pause(p)()
		meanwhile()
	}
	faults := map[string]func(int){
		"kill a client": func(i int) {
			c.workers[i].kill()
			c.ended = append(c.ended, c.workers[i])
			c.startWorker(i)
		},
		"stop a client":   func(i int) { stopped(c.workers[i], dwell) },
		"kill the master": func(int) { c.restartMaster() },
		"stop an owner":   func(i int) { stopped(c.owners[i], func() { dwell(); dwell() }) },
		"kill an owner": func(i int) {
			c.owners[i].kill()
			dwell()
			c.startOwner(i)
		},
		"kill the master while an owner is dead": func(i int) {
			c.owners[i].kill()
			dwell()
			c.restartMaster()
			dwell()
			c.restartMaster()
			c.startOwner(i)
		},
		"kill the master and an owner at once": func(i int) {
			c.owners[i].Signal(syscall.SIGKILL)
			c.restartMaster()
			dwell()
			c.startOwner(i)
		},
		"kill the master while an owner is stopped": func(i int) { stopped(c.owners[i], func() { dwell(); c.restartMaster() }) },
		"fill a disk":      c.fill,
		"corrupt a sector": c.corrupt,

		"cut one direction to an owner":             c.partition,
		"stop all owners of disks":                  c.pauseDisks,
		"add a small owner":                         c.joinSmallOwner,
		"remove by patterns while an owner is away": c.wipeWhileAway,
		"restore an older state of the master":      c.restoreState,
		"restore an older disk":                     func(i int) { c.restoreDisk(i % 2) }, // of an owner with one disk

		"drain an owner":                  func(i int) { c.drain(i, func() {}) },
		"kill the master during a drain":  func(i int) { c.drain(i, func() { dwell(); c.restartMaster() }) },
		"close an owner after the master": c.closeWithoutMaster,

		"start an owner late after a full stop": func(i int) { c.startLate(i, c.master.finish) },
		"start an owner late after a crash":     func(i int) { c.startLate(i, c.master.kill) },
		"start an owner without a disk":         c.startWithoutDisk,
		"fail the writes of a disk":             c.failWrites,
	}
	if c.freezable {
		faults["hang a disk"] = c.hang
	}
	return faults
}

// fill restarts an owner on a disk whose file system has little room, and later makes room again.
func (c *cluster) fill(i int) {
	if !c.fillable {
		c.t.Log("only root can mount a small file system; the disks fill up to their own limit only")
		return
	}
	c.owners[i].kill()
	require.NoError(c.t, os.Remove(filepath.Join(c.dirs[i], "serry.data")))
	c.startOwner(i)
	filler := filepath.Join(c.dirs[i], "filler")
	require.ErrorIs(c.t, os.WriteFile(filler, make([]byte, 17*mib), 0o600), syscall.ENOSPC)
	dwell()
	dwell()
	require.NoError(c.t, os.Remove(filler))
}

func (c *cluster) corrupt(i int) {
	for _, file := range slices.Repeat([]string{"serry.data", "serry.index"}, 4) {
		f, err := os.OpenFile(filepath.Join(c.dirs[i], file), os.O_WRONLY|os.O_SYNC, 0)
		require.NoError(c.t, err)
		x, err := f.Stat()
		require.NoError(c.t, err)
		_, err = f.WriteAt(value(fmt.Sprint(rand.Int()), 512), rand.Int64N(min(x.Size(), 4*mib)/512+1)*512)
		require.NoError(c.t, errors.Join(err, f.Close()))
	}
}

// drain retires an owner. The sentinels, whose only replicas it had, must be readable without it, also under the next master.
func (c *cluster) drain(i int, meanwhile func()) {
	keys, remove := c.putSentinels(10, 100, store.PutOptions{Pin: info.HardPin, Preferred: []string{ownerName(i)}})
	require.NoError(c.t, c.owners[i].Tell("drain first"))
	meanwhile()
	eventually(c.t, "the owner is drained", func() bool { return c.owners[i].try("drain") == "<nil>" })
	c.owners[i].Signal(syscall.SIGKILL)
	c.restartMaster()
	for _, key := range keys {
		eventually(c.t, "a sentinel is back", func() bool { return has(c.t, c.observer, key) })
		holds(c.t, c.observer, key, value(key, 100))
	}
	remove()
	c.startOwner(i)
}

// closeWithoutMaster has an owner save its memory by itself. Removals go on while it is away, and none of them may be undone.
func (c *cluster) closeWithoutMaster(i int) {
	c.master.kill()
	c.owners[i].do("close")
	c.owners[i].kill()
	c.master = startMaster(c.t, c.masterCfg)
	dwell()
	c.startOwner(i)
}

// heal waits until all segments are back, and the pinned objects have their replicas.
func (c *cluster) heal() {
	awaitPool(c.t, c.observer, "all segments are back", settled(c.segments()))
	for n := range pinnedKeys {
		eventually(c.t, "a pinned object has two replicas", func() bool {
			x, err := c.observer.Stat(ctx, fmt.Sprintf("pinned-%03d", n))
			var bytes int64
			for _, at := range slices.DeleteFunc(x.Copies, func(at info.Copy) bool { return at.Disk }) {
				bytes += at.Size
			}
			return outcome(err) == "missing" || err == nil && bytes >= 2*x.Size
		})
	}
}

var faultFilter = flag.String("faults", "", "inject only the kinds of fault whose names match this pattern")

// checkUnderFaults injects so many faults, every kind once before any is repeated, and checks the history of every key.
// It does so with checksums, and again without them.
func checkUnderFaults(t *testing.T, total int, withLoopDevice bool) {
	t.Run("checksums", func(t *testing.T) { injectFaults(t, newCluster(t, withLoopDevice, false), total) })
	t.Run("NoVerify", func(t *testing.T) { injectFaults(t, newCluster(t, withLoopDevice, true), total) })
}

func injectFaults(t *testing.T, c *cluster, total int) {
	faults := c.faults()
	kinds := slices.DeleteFunc(slices.Collect(maps.Keys(faults)), func(what string) bool { return !regexp.MustCompile(*faultFilter).MatchString(what) })
	require.NotEmpty(t, kinds)
	defer func() {
		if t.Failed() {
			s, err := c.observer.Status(ctx)
			t.Logf("the pool: %+v, %v", s, err)
		}
	}()
	var windows [][2]int64
	hot := 0 // the number of faults that met extra replicas
	for n := range total {
		if n%len(kinds) == 0 {
			rand.Shuffle(len(kinds), reflect.Swapper(kinds))
		}
		dwell()
		if s, err := c.observer.Status(ctx); err == nil && s.ExtraReplicas > 0 {
			hot++
		}
		what, began := kinds[n%len(kinds)], harness.Mono()
		t.Logf("fault %d of %d, at %d: %s", n+1, total, began, what)
		faults[what](rand.IntN(3))
		c.heal()
		windows = append(windows, [2]int64{began, harness.Mono()})
	}
	dwell()
	var events []event
	for _, w := range append(c.ended, c.workers[:]...) {
		w.kill()
		require.Empty(t, w.Stderr())
		events = append(events, parseEvents(t, w.Lines())...)
	}
	counts := map[string]int{}
	for _, e := range events {
		counts[e.Verb+" "+e.Outcome]++
	}
	t.Logf("%d faults, %d with extra replicas, %d operations: %v", len(windows), hot, len(events), counts)
	require.True(t, hot > 0 || total < 100, "no object was hot")
	require.Positive(t, counts["get ok"])
	for _, key := range violations(t, events, windows) {
		history := slices.DeleteFunc(slices.Clone(events), func(e event) bool { return e.Key != key })
		slices.SortFunc(history, func(a, b event) int { return int(a.Call - b.Call) })
		for _, e := range history {
			t.Logf("%+v", e)
		}
		t.Fatalf("the history of %s is not that of a cache", key)
	}
}

func TestHistoriesUnderFaults(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	t.Parallel()
	checkUnderFaults(t, 10, false)
}
