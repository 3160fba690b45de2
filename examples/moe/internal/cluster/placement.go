package cluster

import (
	"time"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/examples/moe/internal/openai"
)

// placement follows what the workers report about their replicas, and turns its changes into events.
type placement struct {
	status   elastic.Status
	epoch    uint64    // the epoch of the step that reported status
	outdated uint64    // the latest epoch of which a member has died; a status from this epoch or an earlier one is stale
	survives bool      // every expert would still have a replica after one more failure
	degraded time.Time // when survives last became false
}

// report records the placement status that a step has reported.
func (p *placement) report(s elastic.Status, epoch uint64, emit func(Event)) {
	if s.Version != p.status.Version {
		emit(Event{Kind: "placement", Version: s.Version})
	}
	p.status, p.epoch = s, epoch
	p.update(emit)
}

// memberDied marks the status as stale, because a process that took part in the latest step has ended.
func (p *placement) memberDied(emit func(Event)) {
	p.outdated = p.epoch
	p.update(emit)
}

func (p *placement) update(emit func(Event)) {
	survived := p.survives
	p.survives = p.status.SurvivesRank && p.epoch > p.outdated
	switch {
	case survived && !p.survives:
		p.degraded = time.Now()
		emit(Event{Kind: "degraded"})
	case !survived && p.survives && !p.degraded.IsZero():
		emit(Event{Kind: "repaired", Millis: milliseconds(time.Since(p.degraded))})
	}
}

func (p *placement) stats() openai.Placement {
	s := p.status
	return openai.Placement{
		Version: s.Version, SurvivesFailure: p.survives, Missing: s.Missing, Busy: s.Busy || p.epoch <= p.outdated,
		FetchedBytes: s.FetchedBytes, PlannedBytes: s.PlannedBytes,
	}
}

// NotHeld stands for the load of an expert on a rank that has no replica of it.
const NotHeld = -1

// loadDecay is the factor by which a replica's earlier load decays at each report.
const loadDecay = 0.9

// usage is what one worker reports about its own experts.
type usage struct {
	loads        [][]float32 // by layer and expert; a layer's slice is replaced and never modified, so readers may share it
	storageReads int
}

// add merges the report of one layer into the decayed loads. A worker's first reports must arrive in layer order.
func (u *usage) add(m *usageMessage) {
	if m.Layer == len(u.loads) {
		u.loads = append(u.loads, make([]float32, len(m.Rows)))
	}
	loads := make([]float32, len(m.Rows))
	for e, rows := range m.Rows {
		loads[e] = float32(rows)
		if rows != NotHeld {
			loads[e] += loadDecay * max(u.loads[m.Layer][e], 0)
		}
	}
	u.loads[m.Layer], u.storageReads = loads, m.StorageReads
}

func (u *usage) experts() (n int) {
	for _, loads := range u.loads {
		for _, load := range loads {
			if load != NotHeld {
				n++
			}
		}
	}
	return n
}
