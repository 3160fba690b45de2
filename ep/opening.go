package ep

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/route"
)

// Each kind of exchange has its own Exchange.Digest, so that the opening of one rank is never matched with a step on another.
const (
	digestOpen     = 0x5e227901_6f70656e
	digestDispatch = 0x5e227901_64697370
	digestCombine  = 0x5e227901_636f6d62
)

// open makes the first Buffer of c. Unless this rank is joining, all ranks compare their configurations in a
// dispatch and an empty combine, which run carries.
func (c *bufferCore) open(ctx context.Context, cfg Config, run func(ctx context.Context, dispatch, combine *Exchange) error) (*Buffer, error) {
	cfg.DType = cfg.dtype()
	c.placeByDefault(&cfg)
	b, invalid := c.newBuffer(cfg)
	o := opening{b: b, cfg: cfg, invalid: invalid, rank: c.rank}
	var err error
	for again := !cfg.Joining; again; {
		active, version := c.backend.Active()
		err = ErrSelf
		if active.Has(c.rank) {
			dispatch, combine := o.plan(c.backend.Size(), active, version)
			err = run(ctx, dispatch, combine)
		}
		repeatable := errors.Is(err, ErrMoved) || lossVersion(err) > 0 && cfg.Policy == Rerun
		again = repeatable && ctx.Err() == nil
	}
	if lossVersion(err) == 0 {
		err = cmp.Or(invalid, err, o.agreedErr)
	}
	if err != nil {
		return nil, err
	}
	return b, nil
}

// opening is the state of the exchange in which the ranks compare their configurations.
type opening struct {
	b         *Buffer // nil or unusable if the configuration is invalid
	cfg       Config
	invalid   error
	rank      int
	version   uint64
	agreedErr error
}

// plan returns the two halves for one version of a group of so many ranks.
func (o *opening) plan(size int, active route.Ranks, version uint64) (dispatch, combine *Exchange) {
	o.version, o.agreedErr = version, nil
	if o.invalid == nil {
		o.b.topology.update(o.b.mem.dispatch, o.rank, version)
	}
	dispatch = &Exchange{Version: version, Sizes: make([]int, size), Fill: o.fill, Take: o.take, Digest: digestOpen}
	for r := range dispatch.Sizes {
		if active.Has(r) {
			dispatch.Sizes[r] = openBytes(1)
		}
	}
	return dispatch, &Exchange{Version: version, Sizes: make([]int, size), Digest: digestCombine,
		Fill: func(int, []byte) {}, Take: func([][]byte) {}}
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
			o.b.topology.noteHeader(r, &h)
			o.b.mem.noteReader(r, &h)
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
