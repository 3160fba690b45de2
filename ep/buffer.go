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
package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/internal/risk"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/compute/gpu"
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

	table      route.Table // routes this rank's tokens; it was computed for the fields version and active
	tableValid bool
	version    uint64
	active     route.Ranks
	missing    int // the number of experts that no rank in active holds
	atRisk     risk.Experts

	detourTable route.Table // like table, but with the placement's Shares, if it has any

	weightsName string // the name of the last LoadExperts, or ""
	layer       int    // one more than the argument of SetLayer
}

// bufferCore is the state that a Buffer shares with the Buffers derived from it: the group, the memory and the steps in flight. Sharing
// it gives all their steps one order. It belongs to the goroutine that is calling one of these Buffers, and between calls to the progress
// goroutine.
type bufferCore struct {
	g              Group
	private        *privateGroup // the same group as g, if the Buffer is from New; otherwise nil
	progress       *progress     // nil if private is
	mem            sharedMemory
	inPlaceReaders route.Ranks // the ranks whose headers have shown that they can read rows from this rank's memory
	rank           int
	stagingBytes   int
	onGPUs         *gpus
	peerReads      peerReads
	locator        gpu.Locator  // for one call at a time
	inheritance    *inheritance // nil if the Buffer is from Open
	coverage       coverage
	risk           riskReporter
	topology       topology
	detours        detours
	positions      positions
	holders        *holders
	work           epport.WorkMeter // nil if the group has none

	steps          []*stepState
	live           []*stepState // the steps between StartDispatch and Release, oldest first
	unreportedLoss error        // a loss that ended a step whose handle was already released; the next StartDispatch returns it
	reportedEpoch  uint64       // epoch of the last loss that was returned to the caller
	started        uint32       // number of steps started
	closed         bool
}

func newBuffer(g Group, cfg Config) (*Buffer, error) {
	b := &Buffer{bufferCore: &bufferCore{g: g, mem: memoryOf(g), rank: g.Rank(), stagingBytes: g.SlotBytes(), coverage: coverage{port: portBehind(g)}}}
	if err := cfg.Validate(g.Size()); err != nil {
		return nil, err
	}
	if port := portBehind(g); port != nil {
		b.work, b.holders, b.positions.port = port.Work(), new(holders), port
		b.positions.iteration, _, _ = port.Place()
		port.SetNeeds(b.holders.needs)
	}
	b.private, _ = g.(*privateGroup)
	if b.private != nil {
		b.inPlaceReaders = route.All(route.MaxRanks)
		b.private.combine.port.SetNeeds(b.holders.needs)
		b.startServing()
	} else if cfg.Policy == Continue {
		return nil, errors.New("ep: the policy Continue needs a Buffer from New")
	}
	b.topology = topology{options: optionsOf(g), private: b.private != nil}
	n := g.Depth()
	if cfg.Handles > n {
		return nil, fmt.Errorf("ep: Handles is %d, the group's depth is %d", cfg.Handles, n)
	}
	if cfg.Handles > 0 {
		n = cfg.Handles
	}
	err := b.configure(cfg)
	if err == nil {
		err = loadKernels(&cfg)
	}
	b.steps, b.live = make([]*stepState, n), make([]*stepState, 0, n)
	for i := range b.steps {
		b.steps[i] = new(stepState)
		b.steps[i].bind(b)
	}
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
	switch {
	case b.closed:
		return nil, ErrClosed
	case b.private == nil:
		return nil, errors.New("ep: Derive needs a Buffer from New")
	}
	cfg.DType, cfg.Handles, cfg.Joining = cfg.dtype(), b.cfg.Handles, b.cfg.Joining
	if err := cfg.Validate(b.g.Size()); err != nil {
		return nil, err
	}
	if p := cfg.Placement; p != nil && p == b.cfg.Placement && cfg.Replicas != 0 && !cfg.toleratesAnyReplica() {
		cfg.Placement = new(*p) // it is the default one, which cfg has only because it is a copy of b.Config()
		cfg.Placement.Hosts = nil
	}
	cfg.placeByDefault(b.g)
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
	if b.private == nil || d < 0 {
		return fmt.Errorf("ep: SetTimeout(%v) needs a Buffer from New and a timeout that is not negative", d)
	}
	b.private.dispatch.port.SetTimeout(d)
	b.private.combine.port.SetTimeout(d)
	return nil
}

// applyPlacement validates p and makes it the current placement.
func (b *Buffer) applyPlacement(p *route.Placement) error {
	size := b.g.Size()
	if err := b.cfg.checkPlacement(p, size); err != nil {
		return err
	}
	if need := b.cfg.DispatchBytes(size); need > b.stagingBytes {
		return fmt.Errorf("ep: the group's slot has %d bytes, a dispatch of %d tokens needs %d (Config.DispatchBytes)",
			b.stagingBytes, b.cfg.MaxTokens, need)
	}
	maxRows := b.cfg.maxRows(size, b.stagingBytes)
	if want := b.cfg.MaxTokens * b.cfg.TopK; maxRows < want && b.cfg.MaxRows == 0 {
		return fmt.Errorf("ep: the group's slot has %d bytes, enough for %d rows in combine, not for the %d of an even load"+
			" (Config.SlotBytes; MaxRows allows it)", b.stagingBytes, maxRows, want)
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
	b.tableValid = false
	return nil
}

// SetPlacement changes the placement, for example after rebalancing or because the group has grown. p must cover all ranks that the
// group has now. All ranks must call it between the same two steps; otherwise the next step fails on all of them with *ErrMismatch.
// Handles in flight keep the placement that they started with. After LoadExperts, it also loads this
// rank's experts if they change.
func (b *Buffer) SetPlacement(p *route.Placement) error {
	err := b.switchPlacement(p)
	if err == nil && b.weightsName != "" {
		err = b.LoadExperts(b.weightsName) // without the lock, so that the steps in flight are served meanwhile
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
	for _, s := range b.live {
		if s.b != b {
			continue
		}
		if old == nil {
			old = new(*b)
			b.table, b.detourTable, b.tableValid = route.Table{}, route.Table{}, false
		}
		s.bind(old)
	}
	err := b.applyPlacement(p)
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
func (b *Buffer) Active() (route.Ranks, uint64) { return b.g.Active() }

// Lost lists the experts that no active rank holds.
func (b *Buffer) Lost() []int {
	active, _ := b.g.Active()
	return b.cfg.Placement.Lost(active)
}

// updateTable recomputes the routing table if the version, the active ranks or the placement have changed.
func (b *Buffer) updateTable(active route.Ranks, version uint64) {
	if !b.tableValid || b.version != version || b.active != active {
		b.table.Reset(withoutShares(b.cfg.Placement), active, b.rank)
		if b.cfg.Placement.Shares != nil {
			b.detourTable.Reset(b.cfg.Placement, active, b.rank)
		}
		b.version, b.active, b.tableValid = version, active, true
		b.atRisk = b.risk.examine(b.coverage.port, b.cfg.Placement, version)
		if !b.cfg.Quiet {
			b.missing = b.coverage.examine(b.cfg.Placement, active)
		}
	}
	b.coverage.count(b.missing)
	b.risk.count(b.coverage.port, b.atRisk)
}

// freeStep returns a stepState that is not in use, or nil.
func (b *Buffer) freeStep() *stepState {
	for _, s := range b.steps {
		if s.state == stateFree {
			return s
		}
	}
	return nil
}

func (b *Buffer) release(s *stepState) {
	if i := slices.Index(b.live, s); i >= 0 {
		b.live = slices.Delete(b.live, i, i+1)
	}
	s.reset()
}

// undecided counts the steps without an outcome.
func (b *Buffer) undecided() (n int) {
	for _, s := range b.live {
		if s.undecided() {
			n++
		}
	}
	return n
}

// driveAbandoned advances the steps whose handles were released before their combine. The peers still wait for that combine, so this rank
// sends a poisoned one. If wait is set, it also waits for the outcome of each such step, provided that all older steps have theirs.
func (b *Buffer) driveAbandoned(ctx context.Context, wait bool) error {
	older := true // all older steps have an outcome
	for i := 0; i < len(b.live); {
		s := b.live[i]
		if !s.abandoned {
			older = older && !s.undecided()
			i++
			continue
		}
		err := s.combineWithoutResults(ctx)
		if err == nil && older && wait {
			err = s.collect(ctx)
		}
		switch {
		case !s.undecided():
			b.freeAbandoned(s)
		case err != nil:
			return err
		default:
			older = false
			i++
		}
	}
	return nil
}

// finishAbandoned waits for the outcomes of the abandoned steps, so that they do not keep a Boundary from admitting
// a rank. The Buffer's next call reports an error.
func (b *Buffer) finishAbandoned(ctx context.Context) {
	if b.progress.callers.Load() > 0 { // another goroutine is in a step, which the Boundary will report
		return
	}
	b.progress.enter()
	defer b.progress.leave()
	_ = b.driveAbandoned(ctx, true)
}

// freeAbandoned frees an abandoned step whose outcome is known. If the outcome is a loss that the caller has not seen, the next
// StartDispatch returns that loss.
func (b *Buffer) freeAbandoned(s *stepState) {
	if v := lossVersion(s.err); v > b.reportedEpoch {
		b.unreportedLoss = s.err
	}
	b.release(s)
}

// collect waits, oldest first, for the outcomes of all steps up to and including s. It fails with ErrOutOfStep if an earlier step
// has not started its combine.
func (b *Buffer) collect(ctx context.Context, s *stepState) error {
	for i := 0; i < len(b.live); {
		l := b.live[i]
		if l == s {
			return s.collect(ctx)
		}
		if l.undecided() {
			if l.abandoned {
				if err := l.combineWithoutResults(ctx); err != nil && l.undecided() {
					return err
				}
			}
			if l.undecided() && l.state != stateCombining {
				return fmt.Errorf("%w: an earlier step has not been combined", ErrOutOfStep)
			}
			if err := l.collect(ctx); err != nil && l.undecided() {
				return err
			}
			if s.err != nil { // a loss in an earlier step ends the later ones too
				err := s.err
				if l.abandoned {
					b.release(l)
				}
				return err
			}
		}
		if l.abandoned {
			b.freeAbandoned(l)
		} else {
			i++
		}
	}
	return s.collect(ctx) // not reached, because s is in b.live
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
	b.coverage.count(0)
	b.risk.count(b.coverage.port, risk.Experts{})
	if b.private != nil {
		b.closed, b.steps = true, nil
		if b.onGPUs != nil {
			defer b.onGPUs.close()
		}
		return b.private.close(ctx, func() {
			for len(b.live) > 0 {
				b.release(b.live[0])
			}
		})
	}
	for _, s := range slices.Clone(b.live) {
		if !s.abandoned {
			Handle{s, s.gen}.Release()
		}
	}
	b.closed = true
	err := b.driveAbandoned(ctx, true)
	b.steps = nil
	if port := portBehind(b.g); port != nil {
		port.Drain(ctx)
	}
	return err
}

// underPolicy returns err, which reports a loss, wrapped in *ErrRerun if the policy is Rerun.
func (b *Buffer) underPolicy(loss *RankLost, err error) error {
	if b.cfg.Policy == Rerun {
		return &ErrRerun{Epoch: loss.Epoch, Lost: loss.Lost, Err: err}
	}
	return err
}

// lossVersion returns the epoch of the loss that err reports, or 0 if it reports none.
func lossVersion(err error) uint64 {
	var rl *RankLost
	if errors.As(err, &rl) { // this also finds the RankLost inside an *ErrRerun
		return rl.Epoch
	}
	return 0
}

// onGroupError translates an error that the group returned for step s, and ends the steps that the error affects. s is nil if the
// error came from StartPair.
func (b *Buffer) onGroupError(ctx context.Context, s *stepState, err error) error {
	var rl *RankLost
	switch {
	case errors.As(err, &rl):
		err = b.underPolicy(rl, err)
		if s == nil || !s.abandoned {
			b.unreportedLoss, b.reportedEpoch = nil, max(b.reportedEpoch, rl.Epoch)
		}
		after := false
		for _, l := range b.live {
			after = after || l == s
			if after && l.version == s.version && l.undecided() { // these steps come after the cut
				l.end(err)
			}
		}
	case ctx.Err() != nil && errors.Is(err, ctx.Err()):
		// Only this wait has ended, and the step is still valid. The caller may repeat the call.
	case errors.Is(err, ErrMoved):
		err = fmt.Errorf("%w (%w)", ErrStale, err)
		fallthrough
	default:
		if s != nil {
			s.end(err)
		}
	}
	return err
}
