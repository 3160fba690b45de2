package owner_test

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/owner"
	"github.com/serry-project/serry/store/master"
)

// pinnedOwner is an owner whose hard pins are only in memory, and its master, which can restart.
type pinnedOwner struct {
	*testing.T
	cfg         master.Config
	master      *master.Master
	owner       *owner.Owner
	memory, ssd *owner.Segment
}

// newPinnedOwner puts the keys "kept" and "removed".
func newPinnedOwner(t *testing.T) *pinnedOwner {
	p := &pinnedOwner{T: t, cfg: master.Config{Dir: t.TempDir(), OffloadOnEvict: true, Log: quiet}}
	p.startMaster()
	t.Cleanup(func() { _ = p.master.Close() })
	p.cfg.Listen = p.master.Addr()
	p.owner, p.memory, p.ssd = start(t, p.master)
	p.pin("kept", "removed")
	return p
}

func (p *pinnedOwner) until(is func() bool) {
	p.Helper()
	require.Eventually(p, is, time.Minute, time.Millisecond)
}

func (p *pinnedOwner) startMaster() {
	p.until(func() bool { // another process may hold the port for a moment
		m, err := master.Start(p.Context(), p.cfg)
		if err == nil {
			p.master = m
		}
		return err == nil
	})
}

func (p *pinnedOwner) stopMaster() {
	require.NoError(p, p.master.Close())
	p.until(func() bool { return !p.memory.Attached() && !p.ssd.Attached() })
}

func (p *pinnedOwner) client() *store.Client {
	cfg := store.Config{Master: p.cfg.Listen, Timeout: time.Minute, Log: quiet}
	c, err := store.Open(p.Context(), cfg)
	require.NoError(p, err)
	p.Cleanup(func() { _ = c.Close() })
	return c
}

func (p *pinnedOwner) pin(keys ...string) {
	c := p.client()
	for _, key := range keys {
		require.NoError(p, c.Put(p.Context(), key, []byte(key), store.PutOptions{Pin: info.HardPin}))
	}
}

func (p *pinnedOwner) await(s *owner.Segment, state string) {
	p.Helper()
	p.until(func() bool {
		return slices.ContainsFunc(p.master.Status().Segments, func(x info.Segment) bool {
			return x.ID == s.ID().String() && x.State == state
		})
	})
}

// checkSaved stops the owner. The next master must have its pins, but for one that is removed first.
func (p *pinnedOwner) checkSaved() {
	ctx := p.Context()
	require.NoError(p, p.owner.Save(ctx))
	require.NoError(p, p.owner.Close())
	require.Zero(p, p.owner.UnsavedPins())
	p.startMaster()
	c := p.client()
	require.ErrorIs(p, c.Remove(ctx, "removed", store.RemoveOptions{}), store.ErrNotFound)
	_, err := c.MountDisk(ctx, p.ssd.Dir(), 16<<20)
	require.NoError(p, err)
	got, err := c.Get(ctx, "kept")
	require.NoError(p, err)
	require.Equal(p, "kept", string(got))
	_, err = c.Get(ctx, "removed")
	require.ErrorIs(p, err, store.ErrNotFound)
}

func TestPinsAreSavedIfTheMasterStopsWhileMemoryMounts(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPinnedOwner(t)
	p.stopMaster()
	resume := sync.OnceFunc(p.memory.StallReport())
	defer resume()
	p.startMaster()
	p.until(p.memory.Accepted)
	p.await(p.ssd, "ok")
	require.NoError(t, p.master.Close())
	resume()
	p.checkSaved()
}

// stallDiskMount restarts the master. The disk cannot confirm its report until resume is called.
func (p *pinnedOwner) stallDiskMount() (resume func()) {
	p.stopMaster()
	resume = sync.OnceFunc(p.ssd.Hang())
	p.Cleanup(resume)
	p.startMaster()
	p.await(p.memory, "ok")
	p.until(p.ssd.Accepted)
	return resume
}

func TestPinsAreSavedIfTheMasterStopsWhileADiskMounts(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPinnedOwner(t)
	resume := p.stallDiskMount()
	require.NoError(t, p.master.Close())
	resume()
	p.checkSaved()
}

func TestPinsThatArriveWhileADiskMountsAreInDoubt(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPinnedOwner(t)
	resume := p.stallDiskMount()
	p.pin("late")
	require.NoError(t, p.master.Close())
	resume()
	require.ErrorContains(t, p.owner.Save(t.Context()), "while a disk was mounting")
	require.Equal(t, 1, p.owner.UnsavedPins())
}

// The master keeps no removals for such memory, so saving it could bring removed values back.
func TestMemoryThatWasGivenUpIsNotSaved(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPinnedOwner(t)
	p.stopMaster()
	resume := sync.OnceFunc(p.memory.StallMount())
	defer resume()
	p.startMaster()
	require.NoError(t, p.master.Forget(t.Context(), p.memory.ID().String()))
	p.await(p.ssd, "ok")
	require.NoError(t, p.master.Close())
	resume()
	require.ErrorContains(t, p.owner.Save(t.Context()), "0 of 2 stripes")
	require.Equal(t, 2, p.owner.UnsavedPins())
}
