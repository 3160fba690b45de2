// Package elastic keeps the experts of a model placed well while ranks fail and join, and while loads shift.
// It also routes around slow ranks, and drains ranks that are to leave.
//
// Package moe runs the loop below for programs that have none of their own.
//
// Each rank has a Manager, which owns the weights of that rank's experts. After a loss the ranks copy the experts that have too few
// replicas from each other, in the background. A new rank gets tokens only for experts that it has fetched. Every copy is verified
// before it is used, and a new placement takes effect in the same call of Sync on all ranks.
//
//	for {
//		_, err = world.Boundary(ctx, state)
//		status, err := m.Sync(ctx)
//		for layer, buf := range buffers {
//			if status.Changed {
//				err = buf.SetPlacement(m.Placement(layer))
//			}
//			m.Observe(layer, experts)
//			_, err = ep.Step(ctx, buf, x, experts, weights, compute, out) // compute uses m.Expert(layer, block.Expert)
//		}
//	}
//
// # Loads
//
//   - Missing experts are loaded before anything is copied, and serve without waiting for the other copies. All ranks
//     that have a spare slot share the loads evenly.
//   - All ranks keep the CRC32C that each expert had when it was loaded, also after its holders have died, and pass
//     those on to joiners. Every load and every copy is checked against it.
//   - A load that takes longer than the group's timeout counts as a failure, and doubles the limit for that rank's
//     later loads. The rank loads nothing more until that call has returned, and Close waits for it.
//
// # Copies
//
// With Config.Arrays, a rank that is full gives up replicas whose experts keep two others, on two hosts if they had
// two. If that frees no slot while an expert lacks a replica, each full rank drops one replica of an expert that has
// more, which is then restored elsewhere. A missing expert may take the slot of any other expert's second replica.
//
// On a GPU, experts are copied through the transfer engine, straight into their slots, while the ranks serve. Each
// copy is read back through pinned memory for its checksum.
//
// Placements, hosts and shares are computed in the background, and a later Sync switches all ranks to them. A change
// of the ranks takes effect in the same call, with a plain placement that prefers no host and avoids no slow rank.
//
// # Slow ranks
//
// The ranks compare their experts' time for a row in windows of one second, or from one Sync to the next if that is
// longer. RebalanceEvery plays no part. That time begins when the previous call of any step returns, usually the one
// that received the rows, and ends when a combine starts. Waits in serry's collectives do not count, so work that
// overlaps a dispatch or a combine does not count either.
//
//   - A rank is slow if, in three windows in a row, it takes 1.5 times as long for a row, and keeps the others
//     waiting for a tenth of the time. It keeps a few rows, and still counts as a replica.
//   - If it stays slow for 20 windows, its experts get further replicas on healthy ranks, if those have the slots.
//   - If it is faster in three windows in a row, it gets rows back. That takes several rounds if much of its time
//     does not depend on the rows.
//   - A rank reroutes rows only within its own part of MaxRows. If rerouted rows still exceed a limit, the step is
//     repeated as after a loss, and 100 steps go without rerouting.
package elastic

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/transfer"
)

// Defaults and limits of a Config.
const (
	DefaultBytesPerSecond = 128 << 20
	DefaultRebalanceEvery = 1000
	DefaultTolerance      = 0.1

	MaxLayers = 1 << 12

	maxArrays = 64 // the most arrays that a layer may have
	maxFormat = 1 << 12
)

// Config configures one rank's Manager. Layers, Experts, Replicas and Tolerance must be equal on all ranks.
type Config struct {
	Layers, Experts int
	// Slots is how many experts of each layer this rank may hold. To restore two replicas after a loss, the survivors need 2*Experts
	// together. While a placement changes, a rank holds its old and its new experts. It may differ between ranks.
	//
	// A rank with 0 slots only sends tokens, as an attention rank does. It counts for no rule on replicas or hosts,
	// and the fields about weights, from Load to Format, do not matter for it.
	Slots int
	// Replicas is the number of replicas that every expert should have, as far as the slots allow. Values below 2 count as 2,
	// except in a Drain.
	Replicas int
	// Initial tells which experts New loads on this rank; it applies to every layer. It is nil for a rank that joins a running group, which
	// fetches its experts from the others instead.
	Initial *route.Placement

	// Load reads the weights of an expert from storage. It is called for the experts in Initial, and later for any expert that no live rank
	// holds. It must return the same bytes on all ranks, and only Rewrite may change them. The Manager also calls it from other goroutines.
	// Weights that differ from those that the group has served, as from a stale checkpoint, are not used.
	Load func(ctx context.Context, layer, expert int) ([]byte, error)
	// Alloc returns memory for weights that are fetched from other ranks (default: make). Free, if set, is called to release memory that
	// Load or Alloc has returned.
	Alloc func(bytes int) ([]byte, error)
	Free  func([]byte)

	// Arrays keeps the experts in the program's own memory, and replaces Initial, Load, Alloc and Free. It has a list of arrays for each
	// layer, such as one for each weight tensor. Each array has room for Slots experts of equal size. An expert has the same slot in all
	// arrays of its layer (Manager.Slot), and a rank never holds more than Slots experts. Loaded lists the experts that the program has
	// already put into the first slots of every layer.
	//
	// Arrays may be on one GPU, which has run on a simulated driver only. The contexts of New and Sync then name the
	// stream on which the program uses them (cuda.WithStream). A slot is reused only after the work that is on that
	// stream in the Sync after its expert has gone. LoadSlot must wait for its writes, unless they are on the default stream.
	Arrays [][][]byte
	Loaded []int
	// LoadSlot reads an expert from storage into a free slot of all Arrays of its layer. The Manager calls it for experts
	// that no live rank holds, one at a time and on another goroutine, while steps run. It is set on all ranks or none.
	// After an error, a panic or the group's timeout, other ranks try. Like Load, it should return soon after ctx has ended.
	//
	// With it, the ranks need only enough slots to hold each expert once. Without it, they need the room for Replicas
	// after the loss of a rank, and an expert that no rank holds stays missing.
	LoadSlot func(ctx context.Context, layer, expert, slot int) error
	// Format describes the weights, such as their types and shapes. It must be equal on all ranks.
	Format string
	// WeightsVersion identifies the contents of the weights, for a program that calls Rewrite. It must be equal on all ranks.
	WeightsVersion uint64

	// BytesPerSecond limits the rate at which this rank fetches weights. The default is DefaultBytesPerSecond.
	BytesPerSecond int64
	// RebalanceEvery is the number of calls of Sync after which the loads are examined. The default is DefaultRebalanceEvery. If it is
	// negative, they are examined only when the ranks change.
	RebalanceEvery int
	// Tolerance is the fraction by which the balance may be worse than the best one, if that moves fewer experts. The default is
	// DefaultTolerance.
	Tolerance float64
	// PrimaryOnly sets route.Placement.PrimaryOnly in all placements. It must be equal on all ranks.
	PrimaryOnly bool
	// AvoidSlowRanks balances time instead of rows. Most rows of a slow rank go to other replicas, and if it stays
	// slow, its experts get further replicas. Package ep measures the speeds. It must be equal on all ranks.
	AvoidSlowRanks bool

	// Engine transfers the weights between ranks. If it is nil, the Manager opens its own, on the network address that the group uses.
	Engine *transfer.Engine
	Log    *slog.Logger // default: the world's
}

func (c *Config) check(g *pg.Group) error {
	switch {
	case c.Layers < 1 || c.Layers > MaxLayers:
		return fmt.Errorf("Config.Layers is %d: want 1 to %d", c.Layers, MaxLayers)
	case c.Experts < 1 || c.Experts > route.MaxExperts:
		return fmt.Errorf("Config.Experts is %d: want 1 to %d", c.Experts, route.MaxExperts)
	case c.Slots < 0:
		return fmt.Errorf("Config.Slots is %d: want 0 or more", c.Slots)
	case c.Replicas < 0 || c.Replicas > route.MaxRanks:
		return fmt.Errorf("Config.Replicas is %d: want 0 to %d", c.Replicas, route.MaxRanks)
	case c.Slots == 0 && len(c.Loaded) > 0:
		return fmt.Errorf("Config.Loaded has %d experts, but Config.Slots is 0", len(c.Loaded))
	case c.Load == nil && c.Arrays == nil && c.Slots > 0:
		return errors.New("Config.Load is nil")
	case c.LoadSlot != nil && c.Arrays == nil:
		return errors.New("Config.LoadSlot needs Config.Arrays")
	case len(c.Format) > maxFormat:
		return fmt.Errorf("Config.Format has %d bytes: want at most %d", len(c.Format), maxFormat)
	case c.BytesPerSecond < 0:
		return fmt.Errorf("Config.BytesPerSecond is %d: want a positive rate, or 0 for the default", c.BytesPerSecond)
	case !(c.Tolerance >= 0 && c.Tolerance <= 1):
		return fmt.Errorf("Config.Tolerance is %v: want 0 to 1", c.Tolerance)
	case c.Arrays != nil:
		return c.checkArrays()
	case c.Initial == nil:
		return nil
	}
	if err := c.Initial.Validate(); err != nil {
		return fmt.Errorf("Config.Initial: %w", err)
	}
	switch n := len(c.Initial.Resident(g.Rank())); {
	case c.Initial.Experts != c.Experts || c.Initial.Ranks != g.Size():
		return fmt.Errorf("Config.Initial places %d experts on %d ranks: want %d on %d", c.Initial.Experts, c.Initial.Ranks, c.Experts, g.Size())
	case n > c.Slots:
		return fmt.Errorf("Config.Initial gives this rank %d experts, but Config.Slots is %d", n, c.Slots)
	}
	return nil
}

// Status is the outcome of Sync. It is the same on all ranks, except for Changed on a rank that has just joined.
type Status struct {
	// Version counts the placements. Changed reports whether this call has changed the placement of any layer.
	Version uint64
	Changed bool
	// Missing counts the experts of all layers that no active rank holds.
	Missing int
	// NoRoom reports that the active ranks have too few slots to hold each expert once. The missing experts then
	// return only with further ranks. If that is so at the start, and no rank was lost, Sync fails instead.
	NoRoom bool
	// SurvivesRank reports that no expert would be missing after the loss of any one more rank. SurvivesHost reports the same for a host.
	SurvivesRank, SurvivesHost bool
	// Busy reports that the ranks are computing a new placement or fetching experts for it. The program must keep calling Sync for that
	// placement to take effect, even while it runs no steps.
	Busy bool
	// Loading reports that loads of missing experts have made progress since the last Sync, or are under way on a rank where
	// none has failed. Missing falls only when all ranks have finished theirs.
	Loading bool
	// While Busy, FetchedBytes is how much of the PlannedBytes has arrived, summed over all ranks.
	FetchedBytes, PlannedBytes int64
}

// Manager holds one rank's experts, and agrees with the other ranks' Managers on the placement. Only one goroutine may call its methods,
// except that several may call Expert and Placement between two calls of Sync.
type Manager struct {
	cfg    Config
	group  *pg.Group
	engine *transfer.Engine
	self   member
	store  *store

	counts     []int64 // how often this rank's tokens chose each expert of each layer; halved whenever the loads are examined
	sinceLoads int     // the calls of Sync since the loads were last examined

	last       survey // the latest; its roster has all replicas that the ranks held then
	serving    *arrangement
	needsLoads bool         // the last survey lacks them
	preparing  *preparation // nil unless the next arrangement is being computed, or awaits the other ranks
	status     Status
	unbalanced bool // the ranks have changed, and the plans since then have restored replicas but not balanced the load
	degraded   time.Time
	repairing  bool  // the ranks have changed, and Status.Busy has held since then
	hostSafe   bool  // Status.SurvivesHost has held at some time
	refusal    error // set if this rank has joined with settings or weights that differ from the others'

	speed  speedometer
	polled []int // the speeds of all ranks in the last poll
	drain  drainRequest

	worker     *worker // nil while there is no plan
	firstPlan  []int   // see BeginWith
	loaded     uint64  // the sum of the ballots' loaded in the last poll
	send, recv []byte
}

// portKey opens the internal methods of a group.
var portKey epport.Key

// New loads this rank's initial experts. It waits for no other rank, and there is no placement before the first Sync.
// The other ranks wait for that load as they do for ep.Buffer.LoadExperts.
//
// Call Sync only in the loop of steps, after the Boundary. A replacement enters in the middle of that loop,
// so an extra Sync at its start would meet another call of the other ranks. ep.New needs no placement from
// the Manager: give it Config.Replicas. Package moe has such a loop.
func New(ctx context.Context, g *pg.Group, cfg Config) (*Manager, error) {
	m, err := newManager(ctx, g, cfg)
	if err != nil {
		return nil, fmt.Errorf("elastic: rank %d: %w", g.Rank(), err)
	}
	return m, nil
}

func newManager(ctx context.Context, g *pg.Group, cfg Config) (_ *Manager, err error) {
	if cfg.Slots == 0 {
		cfg.Load, cfg.Arrays, cfg.LoadSlot = nil, nil, nil
	}
	if err := cfg.check(g); err != nil {
		return nil, err
	}
	device, err := deviceOf(cfg.Arrays)
	if err != nil {
		return nil, err
	}
	cfg.Log = cmp.Or(cfg.Log, g.Internal(portKey).Log())
	cfg.BytesPerSecond, cfg.Tolerance = cmp.Or(cfg.BytesPerSecond, DefaultBytesPerSecond), cmp.Or(cfg.Tolerance, DefaultTolerance)
	cfg.RebalanceEvery = cmp.Or(cfg.RebalanceEvery, DefaultRebalanceEvery)
	n := cfg.Layers * cfg.Experts
	m := &Manager{cfg: cfg, group: g, engine: cfg.Engine, counts: make([]int64, n), last: survey{loads: make([]int64, n)}}
	m.serving = &arrangement{placements: make([]*route.Placement, cfg.Layers)}
	if m.engine == nil {
		host := g.Internal(portKey).ListenHost()
		if m.engine, err = transfer.Open(ctx, transfer.Config{Listen: []string{host}}); err != nil {
			return nil, err
		}
	}
	if cfg.AvoidSlowRanks {
		m.speed = speedometer{meter: g.Internal(portKey).Work(), now: time.Now, counts: make([]int64, n)}
	}
	m.store = newStore(&m.cfg, m.engine)
	m.store.gpu = gpuOrder{device: device, limit: g.Options().Timeout}
	m.store.gpu.follow(ctx)
	m.self = member{
		id: newID(), layers: cfg.Layers, experts: cfg.Experts, minReplicas: max(cfg.Replicas, 2), tolerance: cfg.Tolerance, slots: min(cfg.Slots, cfg.Experts),
		format: cfg.Format, weights: cfg.WeightsVersion, usesArrays: cfg.Arrays != nil, avoidsSlow: cfg.AvoidSlowRanks,
		canLoad: cfg.Load != nil || cfg.LoadSlot != nil, acceptsOne: cfg.LoadSlot != nil || cfg.Load != nil && cfg.Replicas == 1,
		host: peernet.Of(m.engine.Endpoint()).Address().Host, engine: m.engine.Addr(),
	}
	defer g.Internal(portKey).Loading(g.Options().Timeout)()
	if cfg.Arrays != nil {
		err = m.store.adoptLoaded()
	} else if cfg.Initial != nil {
		err = m.store.loadAll(ctx, cfg.Initial.Resident(g.Rank()))
	}
	if err != nil {
		_ = m.Close()
		return nil, err
	}
	return m, nil
}

// newID returns a random identity for a Manager. It avoids math/rand, whose seed is the same in forked processes that each load the
// library.
func newID() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:])
	return binary.LittleEndian.Uint64(b[:]) | 1
}

// BeginWith is for serry's own packages, which alone can make its key. It replaces this rank's first plan with
// some experts of every layer.
func (m *Manager) BeginWith(_ epport.Key, experts []int) {
	m.firstPlan = []int{}
	for layer := range m.cfg.Layers {
		for _, e := range slices.Sorted(slices.Values(experts)) {
			m.firstPlan = append(m.firstPlan, m.store.index(layer, e))
		}
	}
}

// Planned is for serry's own packages. It returns the experts of a layer that the present plan gives to this rank.
func (m *Manager) Planned(_ epport.Key, layer int) (experts []int) {
	for _, index := range m.worker.goal() {
		if index/m.cfg.Experts == layer {
			experts = append(experts, index%m.cfg.Experts)
		}
	}
	return experts
}

// Placement returns the present placement of a layer. It must not be changed.
func (m *Manager) Placement(layer int) *route.Placement { return m.serving.placements[layer] }

// Expert returns the weights of an expert, or nil if this rank does not serve it. If a new placement removes an expert from this rank, its
// weights stay available until the next Sync, so that steps in flight can finish.
func (m *Manager) Expert(layer, expert int) []byte {
	if w := m.store.serving[m.store.index(layer, expert)]; w.parts != nil {
		return w.parts[0]
	}
	return nil
}

// Slot returns the index of an expert in the arrays of Config.Arrays, or -1 if this rank does not serve it. It replaces Expert for programs
// that use Arrays.
func (m *Manager) Slot(layer, expert int) int {
	if w := m.store.serving[m.store.index(layer, expert)]; w.parts != nil {
		return w.slot
	}
	return -1
}

// Observe counts the experts that this rank's tokens have chosen in a layer. Ids that name no expert are ignored.
func (m *Manager) Observe(layer int, experts []int32) {
	count(m.counts[layer*m.cfg.Experts:][:m.cfg.Experts], experts)
	if m.cfg.AvoidSlowRanks {
		count(m.speed.counts[layer*m.cfg.Experts:][:m.cfg.Experts], experts)
	}
}

func count(counts []int64, experts []int32) {
	for _, e := range experts {
		if uint(e) < uint(len(counts)) {
			counts[e]++
		}
	}
}

// Loads returns the loads of a layer's experts over all ranks, as they were last examined. Older tokens count less.
func (m *Manager) Loads(layer int) []float64 {
	loads := make([]float64, m.cfg.Experts)
	for e, n := range m.last.loads[layer*m.cfg.Experts:][:m.cfg.Experts] {
		loads[e] = float64(n)
	}
	return loads
}

// Layout returns the experts that each rank serves in a layer.
func (m *Manager) Layout(layer int) eplb.Layout { return eplb.LayoutOf(m.serving.placements[layer]) }

// Rewrite calls write for each expert that this rank serves, so that the program can store a new version of its weights. All ranks must
// call it between the same two calls of Sync, while no step runs. It does not communicate.
//
// Rewrite discards the experts that were fetched but are not in service yet, so a repair never mixes versions. The next Sync plans again,
// or fails if the ranks' versions differ. If write returns an error, the rank must exit.
// From then on, Config.Load and Config.LoadSlot must give the new version.
func (m *Manager) Rewrite(version uint64, write func() error) error {
	m.stopWorker()
	m.self.rewritten = true
	m.self.id, m.self.weights = newID(), version // a new identity makes the other ranks treat this one as new, and so ask for its replicas again
	if err := m.store.rewrite(write); err != nil {
		m.refusal = fmt.Errorf("elastic: the weights were rewritten in part: %w", err)
	}
	return m.refusal
}

func (m *Manager) stopWorker() {
	if m.worker != nil {
		m.worker.stop()
		<-m.worker.done
		m.worker = nil
	}
	m.preparing = nil
}

// Close stops fetching, waits for a load in progress, and frees all weights. It does not communicate.
func (m *Manager) Close() error {
	m.group.Internal(portKey).CountOutage(-m.status.Missing)
	m.status.Missing = 0
	m.stopWorker()
	m.store.close()
	if m.speed.meter != nil {
		m.speed.meter.ShowSpeed(FullSpeed)
	}
	if m.cfg.Engine == nil {
		return m.engine.Close()
	}
	return nil
}
