// Package ep moves the rows of a mixture-of-experts layer: dispatch takes every token to the ranks that hold its
// experts, combine brings the experts' rows back and sums them, weighted, at the token's source.
//
// The sum is made in f32, in the order of a token's choices, one rounding for each product and each sum: it is the one
// that a loop in a single process makes. So the bits of the output depend neither on the number of ranks, nor on the
// placement of the experts, nor on the transport, nor on which replica of an expert computed a row, as long as that
// computation depends on the row alone.
//
// A step has one outcome, which is the same on all ranks. Who is a member, and who learns of a death when, is the group's
// business; ep routes around the dead, tells which tokens miss an expert, and applies Config.Policy. docs/reference/ep.md explains the
// layouts and the policies. The layout PerRank is the exception to the paragraph above: its bits depend on the placement.
//
//	buf, err := ep.New(ctx, world.Group, ep.Config{Experts: 64, TopK: 4, Hidden: 1024, Placement: p, Policy: ep.Rerun})
//	report, err := ep.Step(ctx, buf, x, experts, weights, func(h ep.Handle, y []float32) error {
//		for _, b := range h.Blocks() { // the rows of one local expert
//			ffn(b.Expert, h.X()[b.Offset*1024:][:b.Count*1024], y[b.Offset*1024:][:b.Count*1024])
//		}
//		return nil
//	}, &ep.Output{Y: out})
package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/route"
)

// Buffer runs the steps of one layer shape over a group. All ranks call it in the same order. It is for one goroutine at
// a time, and it owns its memory: that follows what steps really receive, and Close returns it.
type Buffer struct {
	*channel
	cfg        Config
	format     format
	tokenBytes int // format.rowBytes
	size       int // ranks of the placement
	maxRows    int
	cfgDigest  uint64
	plDigest   uint64
	residents  []int   // experts here, ascending
	local      []int32 // [Experts] index into residents, or -1

	table      route.Table // for (version, active, rank)
	tableValid bool
	version    uint64
	active     route.Ranks
	missing    int // experts without a replica in active
}

// channel is the group and the ordered steps in it, which a Buffer shares with those derived from it.
type channel struct {
	g              Group
	private        *privateGroup // g, if the Buffer is from New
	mem            sharedMemory
	inPlaceReaders route.Ranks // that are known to read rows in place if they are on this host
	rank           int
	stagingBytes   int
	onGPUs         *gpus
	inheritance    *inheritance // nil if the Buffer is from Open
	coverage       coverage

	steps          []*stepState
	live           []*stepState // from StartDispatch to Release, oldest first
	unreportedLoss error        // a loss that nobody was told of yet
	reportedEpoch  uint64       // the version of the last one that somebody was
	started        uint32       // steps
	closed         bool
}

func newBuffer(g Group, cfg Config) (*Buffer, error) {
	b := &Buffer{channel: &channel{g: g, mem: memoryOf(g), rank: g.Rank(), stagingBytes: g.SlotBytes(), coverage: coverage{port: portBehind(g)}}}
	if err := cfg.Validate(g.Size()); err != nil {
		return nil, err
	}
	if b.private, _ = g.(*privateGroup); b.private != nil {
		b.inPlaceReaders = route.All(route.MaxRanks)
	} else if cfg.Policy == Continue {
		return nil, errors.New("ep: the policy Continue needs a Buffer from New")
	}
	n := g.Depth()
	if cfg.Handles > n {
		return nil, fmt.Errorf("ep: Handles is %d, the group's depth is %d", cfg.Handles, n)
	}
	if cfg.Handles > 0 {
		n = cfg.Handles
	}
	err := b.configure(cfg)
	b.steps, b.live = make([]*stepState, n), make([]*stepState, 0, n)
	for i := range b.steps {
		b.steps[i] = new(stepState)
		b.steps[i].bind(b)
	}
	return b, err
}

// configure gives a new Buffer its configuration, which is valid.
func (b *Buffer) configure(cfg Config) error {
	b.cfg, b.cfgDigest, b.format = cfg, cfg.digest(), cfg.format()
	b.tokenBytes = b.format.rowBytes()
	if err := b.checkGPU(&cfg); err != nil {
		return err
	}
	return b.applyPlacement(cfg.Placement)
}

// Derive returns a Buffer with another configuration that shares the groups, the memory and the order of steps with b, which
// must be from New. It is local and cheap: the ranks compare their configurations in every step, which fails with
// *ErrMismatch on all if they differ. Steps of both Buffers may be in flight together, up to the Handles of the first one, and
// each keeps the configuration and placement that it started with. Close closes all of them.
func (b *Buffer) Derive(cfg Config) (*Buffer, error) {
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
	cfg.placeByDefault(b.g)
	d := &Buffer{channel: b.channel}
	if err := d.configure(cfg); err != nil {
		return nil, err
	}
	return d, nil
}

// SetTimeout sets how late a rank may be in the halves that start from now on, for a Buffer from New and all that share its
// groups. The largest timeout among the ranks that have arrived counts. 0 restores the timeout of the group.
func (b *Buffer) SetTimeout(d time.Duration) error {
	if b.private == nil || d < 0 {
		return fmt.Errorf("ep: SetTimeout(%v) needs a Buffer from New and a timeout that is not negative", d)
	}
	b.private.dispatch.port.SetTimeout(d)
	b.private.combine.port.SetTimeout(d)
	return nil
}

// place makes p the placement.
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

// SetPlacement changes the placement (after a rebalancing, say, or because the group has grown), on all ranks between
// the same two steps. Handles in flight keep the placement that they started with. A rank that does it alone is found out in
// the next step (*ErrMismatch, on all). The placement is over all ranks that the group has now.
func (b *Buffer) SetPlacement(p *route.Placement) error {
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
			b.table, b.tableValid = route.Table{}, false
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

// Experts lists the experts whose rows this rank may receive, ascending: the order of Handle.Blocks.
func (b *Buffer) Experts() []int { return slices.Clone(b.residents) }

// Active returns the ranks and the version of the group that the next step will use. Ranks learn of a loss at different
// times, so a decision that all must make alike needs Report.Active.
func (b *Buffer) Active() (route.Ranks, uint64) { return b.g.Active() }

// Lost lists the experts that no active rank holds.
func (b *Buffer) Lost() []int {
	active, _ := b.g.Active()
	return b.cfg.Placement.Lost(active)
}

// retable makes the table that of the group's present version.
func (b *Buffer) updateTable(active route.Ranks, version uint64) {
	if !b.tableValid || b.version != version || b.active != active {
		b.table.Reset(b.cfg.Placement, active, b.rank)
		b.version, b.active, b.tableValid = version, active, true
		b.missing = b.coverage.examine(b.cfg.Placement, active)
	}
	b.coverage.count(b.missing)
}

// free finds a slot that no handle uses.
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

// reap drives the steps whose handle was released before its end: each still owes its peers a (poisoned) combine half.
// If wait, it drives them to their outcome, as far as their predecessors have one.
func (b *Buffer) driveAbandoned(ctx context.Context, wait bool) error {
	older := true // all before have an outcome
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

// bury frees a released step that has its outcome; a loss that it met was not told to anybody yet.
func (b *Buffer) freeAbandoned(s *stepState) {
	if v := lossVersion(s.err); v > b.reportedEpoch {
		b.unreportedLoss = s.err
	}
	b.release(s)
}

// collect drives all steps up to s, in their order, to their outcome. It fails with ErrOutOfStep if one before s is not
// combining yet.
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
	return s.collect(ctx) // not reached: s is live
}

// Close ends the use of the Buffer on this rank and returns its memory; the group stays.
//
// A Buffer from New is closed by each rank alone. Ranks that go on using it see this one as a lost rank, from the first step that
// it has not completed. In a Buffer from Open, steps without an outcome are poisoned for the others and driven to their end, and
// the error says that this did not work in ctx.
func (b *Buffer) Close(ctx context.Context) error {
	if b.closed {
		return nil
	}
	b.coverage.count(0)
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

// underPolicy returns err, which reports a loss, as the policy has it.
func (b *Buffer) underPolicy(loss *RankLost, err error) error {
	if b.cfg.Policy == Rerun {
		return &ErrRerun{Epoch: loss.Epoch, Lost: loss.Lost, Err: err}
	}
	return err
}

// lossVersion is the version without the lost ranks, if err is what a step returns that lost some; else 0.
func lossVersion(err error) uint64 {
	var rl *RankLost
	if errors.As(err, &rl) { // *ErrRerun wraps one
		return rl.Epoch
	}
	return 0
}

// failed maps an error of the group, met by a call for s (nil: by StartPair), and ends the handles that it ends.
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
			if after && l.version == s.version && l.undecided() { // all after the cut
				l.end(err)
			}
		}
	case ctx.Err() != nil && errors.Is(err, ctx.Err()):
		// Only the waiting ended: the same call may be made again.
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
