//go:build linux

package store_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/harness"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

// cluster is a master, three owners of memory and a disk, and three clients that run the workload, each in its own process.
type cluster struct {
	t         *testing.T
	masterCfg master.Config
	master    *process
	observer  *store.Client
	owners    [3]*process
	dirs      [3]string
	fillable  bool // the disks are small file systems of their own
	workers   [3]*process
	ended     []*process // workers
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{t: t, masterCfg: master.Config{Dir: t.TempDir(), LeaseTime: 100 * time.Millisecond}}
	c.master = startMaster(t, c.masterCfg)
	c.masterCfg.Listen = c.master.address
	c.observer = open(t, store.Config{Master: c.master.address})
	for i := range c.owners {
		c.dirs[i] = t.TempDir()
		if c.fillable = syscall.Mount("tmpfs", c.dirs[i], "tmpfs", 0, "size=16m") == nil; c.fillable {
			t.Cleanup(func() { _ = syscall.Unmount(c.dirs[i], syscall.MNT_DETACH) })
		}
		c.startOwner(i)
	}
	for i := range c.workers {
		c.startWorker(i)
	}
	return c
}

func (c *cluster) startOwner(i int) {
	c.owners[i] = startClient(c.t, store.Config{Master: c.masterCfg.Listen, Memory: 3 * mib, DiskDir: c.dirs[i], DiskBytes: 4 * mib, Timeout: patience})
}

func (c *cluster) startWorker(i int) {
	cfg := store.Config{Master: c.masterCfg.Listen, Links: []string{"auto", "auto", "tcp"}[i], Timeout: patience}
	c.workers[i] = startProcess(c.t, "workload", cfg)
}

func (c *cluster) restartMaster() {
	c.master.kill()
	c.master = startMaster(c.t, c.masterCfg)
}

func dwell() { time.Sleep(100*time.Millisecond + rand.N(300*time.Millisecond)) }

func (c *cluster) faults() map[string]func(i int) {
	pause := func(p *process, meanwhile func()) {
		p.stop()
		meanwhile()
		p.Signal(syscall.SIGCONT)
	}
	return map[string]func(int){
		"kill a client": func(i int) {
			c.workers[i].kill()
			c.ended = append(c.ended, c.workers[i])
			c.startWorker(i)
		},
		"stop a client":   func(i int) { pause(c.workers[i], dwell) },
		"kill the master": func(int) { c.restartMaster() },
		"stop an owner":   func(i int) { pause(c.owners[i], func() { dwell(); dwell() }) },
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
		"kill the master while an owner is stopped": func(i int) { pause(c.owners[i], func() { dwell(); c.restartMaster() }) },
		"fill a disk":      c.fill,
		"corrupt a sector": c.corrupt,
	}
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

// heal waits until all segments are back, and the pinned objects have their replicas.
func (c *cluster) heal() {
	awaitPool(c.t, c.observer, "all segments are back", settled(2*len(c.owners)))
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

// checkUnderFaults injects every kind of fault so many times, and checks the history of every key.
func checkUnderFaults(t *testing.T, rounds int) {
	c := newCluster(t)
	var windows [][2]int64
	for round := range rounds {
		for what, inject := range c.faults() {
			dwell()
			began := harness.Mono()
			inject(rand.IntN(3))
			c.heal()
			windows = append(windows, [2]int64{began, harness.Mono()})
			t.Logf("round %d of %d, %d to %d: %s", round+1, rounds, began, harness.Mono(), what)
		}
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
	t.Logf("%d faults, %d operations: %v", len(windows), len(events), counts)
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
	checkUnderFaults(t, 1)
}
