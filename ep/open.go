package ep

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
)

// Each kind of exchange has its own Exchange.Digest, so that an Open on one rank is never matched with a step on another.
const (
	digestOpen     = 0x5e227901_6f70656e
	digestDispatch = 0x5e227901_64697370
	digestCombine  = 0x5e227901_636f6d62
)

// Open makes a Buffer over g. All active ranks of g must call it (but see Config.Joining). If their configurations differ, all return
// the same *ErrMismatch. If one is invalid, that rank returns the reason, and the others return *ErrPoisoned. With the policy Rerun,
// Open tolerates the loss of ranks.
//
// The group's staging buffer must have Config.DispatchBytes, and should have Config.SlotBytes.
//
// Deprecated: Use [New], which works on any group, needs no sizes and reports each loss at one call.
func Open(ctx context.Context, g Group, cfg Config) (*Buffer, error) {
	if need := openBytes(g.Size()); need > g.SlotBytes() {
		return nil, fmt.Errorf("ep: the group's slot has %d bytes, Open alone needs %d (Config.SlotBytes)", g.SlotBytes(), need)
	}
	cfg.DType = cfg.dtype()
	cfg.placeByDefault(g)
	b, invalid := newBuffer(g, cfg)
	if cfg.Joining {
		if invalid != nil {
			return nil, invalid
		}
		return b, nil
	}
	o := opening{b: b, cfg: cfg, invalid: invalid, rank: g.Rank(), size: g.Size()}
	for {
		err := o.exchange(ctx, g)
		switch {
		case errors.Is(err, ErrMoved) && ctx.Err() == nil:
			continue
		case lossVersion(err) > 0 && cfg.Policy == Rerun && ctx.Err() == nil:
			continue
		case invalid != nil && lossVersion(err) == 0:
			return nil, invalid
		case err != nil:
			return nil, err
		case o.agreedErr != nil:
			return nil, o.agreedErr
		}
		return b, nil
	}
}

// opening is the state of the exchange in which Open compares the configurations of all ranks.
type opening struct {
	b          *Buffer // nil or unusable if the configuration is invalid
	cfg        Config
	invalid    error
	rank, size int
	version    uint64
	agreedErr  error
}

func (o *opening) exchange(ctx context.Context, g Group) error {
	active, version := g.Active()
	if !active.Has(o.rank) {
		return ErrSelf
	}
	o.version, o.agreedErr = version, nil
	if o.invalid == nil {
		o.b.topology.update(o.b.mem.dispatch, o.rank, version)
	}
	x := Exchange{Version: version, Sizes: make([]int, o.size), Fill: o.fill, Take: o.take, Digest: digestOpen}
	for r := range x.Sizes {
		if active.Has(r) {
			x.Sizes[r] = openBytes(1)
		}
	}
	p, err := g.StartPair(ctx, &x)
	if err != nil {
		return err
	}
	if err := p.Dispatched(ctx); err != nil {
		return abandonIfLost(p, err)
	}
	y := Exchange{Version: version, Sizes: make([]int, o.size), Digest: digestCombine,
		Fill: func(int, []byte) {}, Take: func([][]byte) {}}
	if err := p.StartCombine(ctx, &y); err != nil {
		return abandonIfLost(p, err)
	}
	if _, err = p.Combined(ctx); err != nil {
		return abandonIfLost(p, err)
	}
	return nil
}

func abandonIfLost(p Pair, err error) error {
	if lossVersion(err) > 0 {
		p.Abandon()
	}
	return err
}

func (o *opening) fill(_ int, dst []byte) {
	f := o.cfg.fields()
	h := header{half: halfOpen, dtype: o.cfg.DType, hidden: uint32(o.cfg.Hidden), topK: uint32(o.cfg.TopK),
		experts: uint32(o.cfg.Experts), config: o.cfg.digest(), placement: f[nFields-1].value, version: o.version}
	if o.invalid != nil {
		h.flags, h.reason, h.rows = flagPoison, ReasonConfig, uint32(o.rank)
	} else {
		h.flags = o.b.flags()
	}
	h.put(dst)
	for i, v := range f {
		binary.LittleEndian.PutUint64(dst[headerBytes+8*i:], v.value)
	}
}

// take compares the configurations of all ranks. It keeps the problem of the lowest rank, so that all ranks report the same one.
func (o *opening) take(parts [][]byte) {
	var want [nFields]field
	first := true
	for r, part := range parts {
		if part == nil {
			continue
		}
		var h header
		if err := h.parse(part, new([headerBytes]byte)); err != nil {
			o.agreedErr = &ErrCorrupt{Rank: r, Why: err.Error()}
			return
		}
		switch {
		case h.half != halfOpen:
			o.agreedErr = &ErrMismatch{Rank: r, Field: "half", Theirs: uint64(h.half), Want: uint64(halfOpen)}
			return
		case h.poisoned():
			o.agreedErr = &ErrPoisoned{Rank: r, Reason: h.reason, Err: o.invalid}
			return
		case len(part) < openBytes(1):
			o.agreedErr = &ErrCorrupt{Rank: r, Why: fmt.Sprintf("%d bytes, want %d", len(part), openBytes(1))}
			return
		}
		if o.invalid == nil {
			o.b.noteReader(r, &h)
		}
		f := o.cfg.fields()
		for i := range f {
			f[i].value = binary.LittleEndian.Uint64(part[headerBytes+8*i:])
			if !first && f[i].value != want[i].value {
				o.agreedErr = &ErrMismatch{Rank: r, Field: f[i].name, Theirs: f[i].value, Want: want[i].value}
				return
			}
		}
		if first {
			want, first = f, false
		}
	}
}
