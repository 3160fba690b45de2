package engine

import (
	"context"
	"log/slog"
	"os"
	"slices"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

// Placement returns the ranks that hold each expert at the start. It is the same in every layer.
func Placement(experts, ranks, replicas int) (*route.Placement, error) {
	p, err := route.Contiguous(experts, ranks, min(replicas, ranks))
	if err != nil {
		return nil, err
	}
	p.Spread = true
	return p, nil
}

// Load loads the model at path with the experts of one rank.
func Load(path string, rank, ranks, replicas int) (*llm.Model, error) {
	cfg, err := llm.ReadConfig(path)
	if err != nil {
		return nil, err
	}
	p, err := Placement(cfg.Experts, ranks, replicas)
	if err != nil {
		return nil, err
	}
	return llm.Load(path, func(_, e int) bool { return slices.Contains(p.Replicas[e], rank) })
}

// LoadWithoutExperts loads the model for a replacement that fetches its experts from the other ranks: see Config.Slots.
func LoadWithoutExperts(path string) (*llm.Model, error) {
	return llm.Load(path, func(_, _ int) bool { return false })
}

// MinSlots returns the most experts of a layer that any rank holds in the initial placement.
func MinSlots(experts, ranks, replicas int) int {
	return (min(replicas, ranks)*experts + ranks - 1) / ranks
}

// DefaultSlots returns the number of slots that lets the survivors of one loss restore all replicas. With one replica or one rank, it adds
// no spare slots.
func DefaultSlots(experts, ranks, replicas int) int {
	if replicas == 1 || ranks == 1 {
		return MinSlots(experts, ranks, replicas)
	}
	return MinSlots(experts, ranks-1, replicas)
}

// placer keeps the model's resident experts consistent with the placement that the ranks agree on.
type placer struct {
	model   *llm.Model
	rank    int
	initial *route.Placement
	manager *elastic.Manager // nil if the experts stay where they are
	store   *llm.ExpertStore
	status  elastic.Status
}

func newPlacer(ctx context.Context, w *pg.World, m *llm.Model, cfg *Config) (_ *placer, err error) {
	p := &placer{model: m, rank: w.Rank()}
	p.initial, err = Placement(m.Experts, w.Size(), cfg.Replicas)
	if err != nil || cfg.Slots == 0 {
		return p, err
	}
	p.store = m.NewExpertStore()
	ec := elastic.Config{
		Layers: m.Layers, Experts: m.Experts, Slots: cfg.Slots, Replicas: cfg.Replicas,
		Load:  func(_ context.Context, layer, e int) ([]byte, error) { return p.store.Load(layer, e) },
		Alloc: p.store.Alloc, Free: p.store.Free, BytesPerSecond: cfg.CopyBytesPerSecond, RebalanceEvery: cfg.RebalanceEvery,
		Log: slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})),
	}
	if !w.Joined().Replacement {
		ec.Initial = p.initial
	}
	if p.manager, err = elastic.New(ctx, w.Group, ec); err != nil {
		p.store.Close()
	}
	return p, err
}

// sync must be called after each Boundary. It installs the experts of a new placement, and reports whether the result of p.placement may
// have changed. All ranks get the same answer.
func (p *placer) sync(ctx context.Context) (changed bool, err error) {
	if p.manager == nil {
		return false, nil
	}
	wasBusy := p.status.Busy
	p.status, err = p.manager.Sync(ctx)
	if err != nil || !p.status.Changed {
		return p.status.Busy != wasBusy, err // the primaries are chosen anew when Busy changes, because the loads may be new
	}
	p.model.DropExperts(func(_, _ int) bool { return true })
	for layer := range p.model.Layers {
		for _, e := range p.manager.Placement(layer).Resident(p.rank) {
			p.store.Use(layer, e, p.manager.Expert(layer, e))
		}
	}
	return true, nil
}

// placement returns the holders of a layer's experts, the preferred one first. It is valid once sync has reported a change.
func (p *placer) placement(layer int) *route.Placement {
	return sched.ChoosePrimaries(p.manager.Placement(layer), p.manager.Loads(layer))
}

// observe reports the experts that this rank's rows have chosen to the manager, which balances by these loads.
func (p *placer) observe(layer int, experts []int32) {
	if p.manager != nil {
		p.manager.Observe(layer, experts)
	}
}

// describe adds the placement to the report of a step. lost is true if a rank has died since the last sync.
func (p *placer) describe(r *Report, lost bool) {
	if p.manager == nil {
		return
	}
	r.Placement, r.StorageReads = p.status, p.store.Reads()
	if lost {
		r.Placement.SurvivesRank, r.Placement.SurvivesHost, r.Placement.Busy = false, false, true
	}
}

func (p *placer) close() {
	if p.manager != nil {
		_ = p.manager.Close() // an error in closing its connections does not matter here
		p.store.Close()
	}
}
