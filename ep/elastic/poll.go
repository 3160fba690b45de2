package elastic

import (
	"context"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/internal/pace"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/pg"
)

// ballot is a rank's contribution to the small AllGather of every Sync. A lost rank's is zero.
type ballot struct {
	id               uint64
	progress         progress
	fetched, planned int64
	loaded           uint64 // how many experts it has ever read from storage and accepted
	reading          bool   // it is inside such a read
	loadFailed       bool
	examine          bool // it wants the loads to be examined
	review           bool // it wants the shares to be examined
	draining         bool
	fresh            bool // no Sync of it has succeeded yet
	prepared         bool // it has computed the next arrangement
	speed            int
	sample           pace.Sample
	window           time.Duration // the time that sample covers
}

func (b *ballot) encode(e codec.Encoder) []byte {
	e.U64(b.id)
	e.U8(uint8(b.progress))
	e.U64(uint64(b.fetched))
	e.U64(uint64(b.planned))
	e.U64(b.loaded)
	e.Bool(b.reading)
	e.Bool(b.loadFailed)
	e.Bool(b.examine)
	e.Bool(b.review)
	e.Bool(b.draining)
	e.Bool(b.fresh)
	e.Bool(b.prepared)
	e.U8(uint8(b.speed))
	e.U64(uint64(b.sample.Rows))
	e.U64(uint64(b.sample.Busy))
	e.U64(uint64(b.window))
	return e
}

func parseBallot(b []byte) ballot {
	d := codec.Decoder{Rest: b}
	return ballot{
		id: d.U64(), progress: min(progress(d.U8()), failed), fetched: int64(d.U64()), planned: int64(d.U64()),
		loaded: d.U64(), reading: d.Bool(), loadFailed: d.Bool(),
		examine: d.Bool(), review: d.Bool(), draining: d.Bool(), fresh: d.Bool(), prepared: d.Bool(), speed: int(d.U8()),
		sample: pace.Sample{Rows: int64(d.U64()), Busy: time.Duration(d.U64())}, window: time.Duration(d.U64()),
	}
}

// agenda is what the ballots ask of a Sync. It is equal on all ranks.
type agenda struct {
	regroup  bool // the ranks, or their requests for a drain, have changed
	donor    int  // the rank that gives the checksums to those that have joined, or -1
	prepared bool // all ranks have computed the next arrangement
	update   bool // the replicas may have to change
	examine  bool // the loads must be examined for that
	reroute  bool // the shares may have to change
	loads    bool // see Status.Loading
}

func (m *Manager) ballot() ballot {
	b := ballot{id: m.self.id, review: m.speed.review, draining: m.drain.asked, speed: m.speed.Speed()}
	b.fresh, b.prepared = m.status.Version == 0, m.preparing != nil && m.preparing.Load() != nil
	b.progress, b.fetched, b.planned = m.worker.state()
	b.loaded, b.reading, b.loadFailed = m.store.loaded.Load(), m.store.reading.Load(), m.store.isDistrusted()
	b.sample, b.window = m.speed.read()
	periodic := m.cfg.RebalanceEvery > 0 && m.sinceLoads >= m.cfg.RebalanceEvery
	b.examine = periodic || m.speed.Lasting() != m.speed.spared
	return b
}

// poll gathers the ballots. It leaves the ranks' speeds in m.polled.
func (m *Manager) poll(ctx context.Context) (a agenda, err error) {
	m.sinceLoads++
	own, size := m.ballot(), m.group.Size()
	m.send = own.encode(m.send[:0])
	m.recv = slices.Grow(m.recv[:0], size*len(m.send))[:size*len(m.send)]
	if _, err := m.group.AllGather(ctx, pg.U8(m.recv), pg.U8(m.send), nil); err != nil {
		return a, err
	}
	a = agenda{regroup: len(m.last.roster) != size, donor: -1, prepared: true}
	seen, window, joined := [failed + 1]bool{}, time.Duration(0), false
	m.status.FetchedBytes, m.status.PlannedBytes = 0, 0
	loaded := uint64(0)
	m.polled, m.speed.samples = m.polled[:0], m.speed.samples[:0]
	for rank := range size {
		b := parseBallot(m.recv[rank*len(m.send):])
		a.regroup = a.regroup || b.id != m.last.roster[rank].id || b.draining != m.last.roster[rank].draining
		if b.id != 0 {
			seen[b.progress], joined, a.prepared = true, joined || b.fresh, a.prepared && b.prepared
			if a.donor < 0 && !b.fresh {
				a.donor = rank
			}
		}
		a.examine, a.reroute, window = a.examine || b.examine, a.reroute || b.review, max(window, b.window)
		a.loads, loaded = a.loads || b.reading && !b.loadFailed, loaded+b.loaded
		m.status.FetchedBytes += b.fetched
		m.status.PlannedBytes += b.planned
		m.polled, m.speed.samples = append(m.polled, b.speed), append(m.speed.samples, b.sample)
	}
	a.loads, m.loaded = a.loads || loaded > m.loaded && !a.regroup, loaded
	m.speed.compare(m.group.Rank(), window)
	ended := seen[ready] || seen[full] || seen[failed]
	settled := !seen[copying] && (ended || a.examine)
	a.update = !seen[loading] && (seen[paused] || settled) // missing experts do not wait for copies
	a.reroute = a.reroute || !slices.Equal(m.polled, m.serving.speeds)
	if !joined {
		a.donor = -1
	}
	return a, nil
}
