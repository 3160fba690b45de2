// Package ep moves the rows of a mixture-of-experts layer. Dispatch sends every token to the ranks that hold its experts. Combine
// returns the experts' rows to the token's source, and computes their weighted sum there. A step is one dispatch and its combine.
//
// The sum is computed in f32, in the order of a token's choices, with one rounding for each product and each addition, exactly as a
// loop in a single process would compute it. The bits of the output therefore do not depend on the number of ranks, the placement of
// the experts, the transport, or the replica that computed a row, provided that an expert's result depends on that row alone. The
// layout PerRank is the exception: its bits depend on the placement.
//
// A step has the same outcome on all ranks. The process group detects failures and decides membership. This package routes around
// lost ranks, reports which tokens miss an expert, and applies Config.Policy. docs/reference/ep.md explains the layouts and policies.
//
//	buf, err := ep.New(ctx, world.Group, ep.Config{Experts: 64, TopK: 4, Hidden: 1024, Placement: p, Policy: ep.Rerun})
//	report, err := ep.Step(ctx, buf, x, experts, weights, func(h ep.Handle, y []float32) error {
//		for _, b := range h.Blocks() { // the rows of one local expert
//			ffn(b.Expert, h.X()[b.Offset*1024:][:b.Count*1024], y[b.Offset*1024:][:b.Count*1024])
//		}
//		return nil
//	}, &ep.Output{Y: out})
//
// # Terms
//
//   - An entry is one of a token's TopK choices.
//   - A half is the dispatch or the combine of a step. In each half, every active rank sends one part to every active rank.
//   - A part is a header and an index, followed by the rows or by a reference to them.
//   - A rank that cannot do its share of a step sends poisoned parts instead, so that the step fails on all ranks and none waits.
//   - A source is the rank that dispatched a token. A token's rows are its copies on the ranks that hold its experts.
//   - A rank reads rows in place if it reads them from the sender's memory, instead of getting a copy in the part.
//   - A relay receives a source's tokens for all ranks of its host, and may add up their results (package relay).
//   - Fill and Take are the callbacks in which a half writes its own parts and reads the received ones (see [Exchange]).
//   - On a GPU, a pack is a contiguous copy of the rows that go to one rank.
//   - A version is the epoch of one group.
//   - A group's slot, in the exported names, is a rank's staging buffer.
//
// # The calls of a step
//
// [Step] makes these calls in this order:
//
//   - StartDispatchBatch copies the tokens, so the batch is the caller's again. It waits for no peer.
//   - Recv waits for the peers, and gathers the rows for this rank's experts. XTensor, Blocks and Counts describe
//     them.
//   - YTensor returns memory for the results, which peers read in place. Results in any other memory but the received
//     rows are copied once.
//   - StartCombineTensor publishes the results. It waits for no peer.
//   - Result waits for the peers, and sums the results for this rank's tokens. Only Result writes the Output.
//   - Release gives the step's memory back.
//
// After the start of a half, a goroutine moves the rows, relays them, adds the host sums, and repeats that work after
// a loss. Blocking steps do not wake the goroutine. So the first overlapped dispatch or combine after many of them
// may start up to 20 ms late.
//
// # Buffers from Open
//
// [Open] is deprecated. It needs a group with sized slots, may report a loss from any call, and has no policy
// Continue. It compares no positions and uses no relays, and a panic fails its step at once.
package ep

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// Buffer runs the steps of one layer shape over a group. All ranks must start the same steps in the same order. Only one goroutine
// may use it at a time. Its memory grows with the rows that steps actually receive, and Close frees it.
type Buffer struct {
	*bufferCore
	cfg        Config
	format     format
	tokenBytes int // the size of one token in all tensors (format.rowBytes)
	size       int // number of ranks in the placement
	maxRows    int
	cfgDigest  uint64
	plDigest   uint64
	residents  []int   // this rank's experts, ascending
	local      []int32 // for each expert, its index in residents, or -1 if this rank does not hold it

	routes routes
	loader loader
	layer  int // one more than the argument of SetLayer
}

// routes holds the tables that route this rank's tokens in one version of the group.
type routes struct {
	valid       bool
	version     uint64
	active      route.Ranks
	table       route.Table
	detourTable route.Table // like table, but with the placement's Shares, if it has any
	exposure    exposure
}

// bufferCore is the state that a Buffer shares with the Buffers derived from it: the group, the memory and the steps in flight. Sharing
// it gives all their steps one order. It belongs to the goroutine that is calling one of these Buffers, and between calls to the progress
// goroutine.
type bufferCore struct {
	backend  backend
	limits   limits
	group    *pg.Group // the one that runs the dispatches; nil if the Group is the caller's own implementation
	rank     int
	progress *progress
	steps    stepList
	closed   bool

	mem         *memory
	metrics     metrics
	inheritance *inheritance // nil if the Buffer is from Open
	topology    topology
	detours     detours
	positions   positions
	holders     *holders
}

// useGroup connects c to the process group that runs its dispatches.
func (c *bufferCore) useGroup(g *pg.Group) {
	port := g.Internal(portKey)
	c.group, c.holders, c.metrics = g, new(holders), metrics{group: g, work: port.Work()}
	c.positions.iteration, _, _ = port.Place()
	port.SetNeeds(c.holders.needs)
}

// newBuffer returns the first Buffer of c.
func (c *bufferCore) newBuffer(cfg Config) (*Buffer, error) {
	if err := cfg.Validate(c.backend.Size()); err != nil {
		return nil, err
	}
	if _, err := c.needsNew("the policy Continue"); err != nil && cfg.Policy == Continue {
		return nil, err
	}
	if cfg.Handles > c.limits.depth {
		return nil, fmt.Errorf("ep: Handles is %d, the group's depth is %d", cfg.Handles, c.limits.depth)
	}
	b := &Buffer{bufferCore: c}
	err := b.configure(cfg)
	if err == nil {
		err = loadKernels(&cfg)
	}
	c.steps.init(b, cmp.Or(cfg.Handles, c.limits.depth))
	return b, err
}

// configure initialises a new Buffer from a configuration that has been validated.
func (b *Buffer) configure(cfg Config) error {
	b.cfg, b.cfgDigest, b.format = cfg, cfg.digest(), cfg.format()
	b.tokenBytes = b.format.rowBytes()
	if err := b.checkGPU(&cfg); err != nil {
		return err
	}
	return b.applyPlacement(cfg.Placement)
}

// Derive returns a Buffer with another configuration. It shares the process groups, the memory and the order of steps with b, which must be
// from New. Derive does not communicate, and is cheap. The ranks compare their configurations in every step instead, and the step fails on
// all of them with *ErrMismatch if they differ. A replacement on probation that differs is evicted instead.
//
// Steps of both Buffers may be in flight together, up to b's Config.Handles in total. Each step keeps the configuration and placement that
// it started with. Closing any of these Buffers closes all of them.
func (b *Buffer) Derive(cfg Config) (*Buffer, error) {
	b.progress.enter()
	defer b.progress.leave()
	if b.closed {
		return nil, ErrClosed
	}
	if _, err := b.needsNew("Derive"); err != nil {
		return nil, err
	}
	cfg.DType, cfg.Handles, cfg.Joining = cfg.dtype(), b.cfg.Handles, b.cfg.Joining
	if err := cfg.Validate(b.backend.Size()); err != nil {
		return nil, err
	}
	if p := cfg.Placement; p != nil && p == b.cfg.Placement && cfg.Replicas != 0 && !cfg.toleratesAnyReplica() {
		cfg.Placement = new(*p) // it is the default one, which cfg has only because it is a copy of b.Config()
		cfg.Placement.Hosts = nil
	}
	b.placeByDefault(&cfg)
	d := &Buffer{bufferCore: b.bufferCore}
	if err := d.configure(cfg); err != nil {
		return nil, err
	}
	return d, nil
}

// SetTimeout sets how late a rank may be in the dispatches and combines that start from now on. It needs a Buffer from New, and also
// applies to the Buffers that share its groups. The largest timeout among the ranks that have arrived counts. 0 restores the timeout
// of the group.
func (b *Buffer) SetTimeout(d time.Duration) error {
	p, err := b.needsNew("SetTimeout")
	if err != nil || d < 0 {
		return fmt.Errorf("ep: SetTimeout(%v) needs a Buffer from New and a timeout that is not negative", d)
	}
	p.dispatch.g.Internal(portKey).SetTimeout(d)
	p.combine.g.Internal(portKey).SetTimeout(d)
	return nil
}

// applyPlacement validates p and makes it the current placement.
func (b *Buffer) applyPlacement(p *route.Placement) error {
	size := b.backend.Size()
	if err := b.cfg.checkPlacement(p, size); err != nil {
		return err
	}
	if need := b.cfg.DispatchBytes(size); need > b.limits.stagingBytes {
		return fmt.Errorf("ep: the group's slot has %d bytes, a dispatch of %d tokens needs %d (Config.DispatchBytes)",
			b.limits.stagingBytes, b.cfg.MaxTokens, need)
	}
	maxRows := b.cfg.maxRows(size, b.limits.stagingBytes)
	if want := b.cfg.MaxTokens * b.cfg.TopK; maxRows < want && b.cfg.MaxRows == 0 {
		return fmt.Errorf("ep: the group's slot has %d bytes, enough for %d rows in combine, not for the %d of an even load"+
			" (Config.SlotBytes; MaxRows allows it)", b.limits.stagingBytes, maxRows, want)
	}
	b.maxRows, b.size = maxRows, size
	b.cfg.Placement, b.plDigest = p, p.Digest()
	b.residents = p.Resident(b.rank)
	b.local = make([]int32, p.Experts)
	for e := range b.local {
		b.local[e] = -1
	}
	for i, e := range b.residents {
		b.local[e] = int32(i)
	}
	b.routes.valid = false
	return nil
}

// SetPlacement changes the placement, for example after rebalancing or because the group has grown. p must cover all ranks that the
// group has now. All ranks must call it between the same two steps; otherwise the next step fails on all of them with *ErrMismatch.
// Handles in flight keep the placement that they started with. After LoadExperts, it also loads this
// rank's experts if they change.
func (b *Buffer) SetPlacement(p *route.Placement) error {
	err := b.switchPlacement(p)
	if err == nil && b.loader.name != "" {
		err = b.LoadExperts(b.loader.name) // without the lock, so that the steps in flight are served meanwhile
	}
	return err
}

// switchPlacement applies p, and leaves the old placement to the steps in flight.
func (b *Buffer) switchPlacement(p *route.Placement) error {
	b.progress.enter()
	defer b.progress.leave()
	if b.closed {
		return ErrClosed
	}
	var old *Buffer
	for _, s := range b.steps.live {
		if s.b != b {
			continue
		}
		if old == nil {
			old = new(*b)
			b.routes = routes{}
		}
		s.bind(old)
	}
	err := b.applyPlacement(p)
	if err == nil { // the next step counts again, but an idle program may not make one
		b.metrics.count(exposure{atRisk: b.metrics.counted.atRisk})
	}
	if err == nil && b.inheritance != nil && b.inheritance.root == b {
		b.inheritance.placement.Store(p)
	}
	return err
}

// Config returns the configuration, with the present placement.
func (b *Buffer) Config() Config { return b.cfg }

// Experts lists this rank's experts in ascending order, which is the order of Handle.Blocks.
func (b *Buffer) Experts() []int { return slices.Clone(b.residents) }

// Active returns the active ranks and the version of the group that the next step will use. Ranks learn of a loss at different
// times, so use Report.Active for a decision that all ranks must make alike.
func (b *Buffer) Active() (route.Ranks, uint64) { return b.backend.Active() }

// Lost lists the experts that no active rank holds.
func (b *Buffer) Lost() []int {
	active, _ := b.backend.Active()
	return b.cfg.Placement.Lost(active)
}

// updateTable recomputes the routing table if the version, the active ranks or the placement have changed.
func (b *Buffer) updateTable(active route.Ranks, version uint64) {
	r, p := &b.routes, b.cfg.Placement
	if !r.valid || r.version != version || r.active != active {
		r.table.Reset(withoutShares(p), active, b.rank)
		if p.Shares != nil {
			r.detourTable.Reset(p, active, b.rank)
		}
		r.version, r.active, r.valid = version, active, true
		r.exposure = b.metrics.examine(&b.cfg, active, version)
	}
	b.metrics.count(r.exposure)
}

// Close frees the Buffer's memory on this rank. The process group stays open.
//
// Closing a Buffer from New is not a collective call, and waits for no other rank. A program may therefore close it on one rank at any
// time, for example in a finalizer or after an error. Ranks that continue see this one as lost, from the first step that it has not
// completed.
//
// A Buffer from Open poisons its unfinished steps and waits for their outcomes. It returns an error if ctx ends first.
func (b *Buffer) Close(ctx context.Context) error {
	b.progress.enter()
	defer b.progress.leave()
	if b.closed {
		return nil
	}
	b.closed = true
	b.metrics.count(exposure{})
	err := b.backend.close(ctx)
	b.steps.all = nil
	b.mem.close()
	return err
}

// underPolicy returns err, which reports a loss, wrapped in *ErrRerun if the policy is Rerun.
func (b *Buffer) underPolicy(loss *RankLost, err error) error {
	if b.cfg.Policy == Rerun {
		return &ErrRerun{Epoch: loss.Epoch, Lost: loss.Lost, Err: err}
	}
	return err
}
