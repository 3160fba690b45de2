//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"cmp"
	"context"
	"math"
	"sync"
	"time"
	"unsafe"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/pg"
)

// layer is the object behind a serry_ep handle. It wraps an ep.Buffer, which is not safe for concurrent use, so all calls hold family.mu.
type layer struct {
	g *group
	*family
	buf *ep.Buffer

	derived bool
	number  C.uint64_t            // the default of serry_ep_batch.layer
	observe func(experts []int32) // counts expert loads; nil unless the layer is from serry_elastic_derive
}

// family is the state that a layer shares with the layers derived from it. mu serializes the calls on all of them and on their steps.
type family struct {
	mu  sync.Mutex
	gpu layerGPU
	order

	// outdated is the placement that a serry_elastic has taken over, while it names replicas that are gone.
	outdated *route.Placement

	// The active ranks and the epoch of the newest dispatch or combine that has ended.
	ranks pg.Set
	epoch uint64
}

// ended records the outcome of a dispatch or combine. Overlapping steps may end out of epoch order, so it keeps the highest epoch.
func (l *layer) ended(ranks pg.Set, epoch uint64) {
	if epoch >= l.epoch {
		l.ranks, l.epoch = ranks, epoch
	}
	l.g.reflect(epoch, nil)
}

// agreed returns the active ranks and the epoch of the newest dispatch, combine or join. A replacement rank gets the same answer as the
// survivors.
func (l *layer) agreed() (pg.Set, uint64) {
	views := l.g.Internal(portKey)
	if grown := views.GrownAt(); grown > l.epoch {
		l.ranks, l.epoch = l.g.ranks(views.WorldAt(grown)), grown
	}
	return l.ranks, l.epoch
}

// context returns the context for a call of a step.
func (f *family) context() *patience { return &patience{values: f.gpu.values} }

var errLayer = refuse(C.SERRY_ERR_HANDLE, "no such serry_ep: it was closed, or never existed")

// places converts the program's array of n expert ids, one for each physical slot, to a placement.
func places(p *C.int32_t, n C.uint32_t, experts, ranks int) (*route.Placement, error) {
	slots := make([]int, int(n))
	for i, e := range array[int32](p, int(n)) {
		slots[i] = int(e)
	}
	return route.FromPhysical(slots, experts, ranks)
}

// epConfig converts and validates the configuration of a layer, for a group with the given number of ranks.
func epConfig(c *C.serry_ep_config, ranks int) (cfg ep.Config, err error) {
	cfg = ep.Config{
		Experts: int(c.experts), TopK: int(c.top_k), Hidden: int(c.hidden), DType: dtype.DType(c.dtype), MaxTokens: int(c.max_tokens),
		MaxRows: int(c.max_rows), Handles: int(c.steps), Renormalise: c.renormalise != 0, Joining: c.joining != 0,
		FP8: c.fp8 != 0, RoundScales: c.fp8 == C.SERRY_EP_FP8_ROUND_SCALES, BlockRows: int(c.block_rows), CombineOnly: c.combine_only != 0,
		Encoding: uint32(c.encoding), Quiet: c.quiet != 0, GPU: c.gpu != 0, Device: max(int(c.gpu)-1, 0),
	}
	policies, layouts := []ep.Policy{ep.Rerun, ep.Fail, ep.Continue}, []ep.Layout{ep.Flat, ep.Padded, ep.PerRank}
	if int(c.policy) >= len(policies) || int(c.layout) >= len(layouts) || c.fp8 > C.SERRY_EP_FP8_ROUND_SCALES {
		return cfg, refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_config has policy %d, layout %d and fp8 %d: each must be 0, 1 or 2", c.policy, c.layout, c.fp8)
	}
	cfg.Policy, cfg.Layout = policies[c.policy], layouts[c.layout]
	for i, n := range c.extra_bytes {
		cfg.Extra[i] = int(n)
	}
	if cfg.DType == 0 {
		cfg.DType = ep.F32
	}
	if c.align > 1 && cfg.Layout == ep.Flat {
		cfg.Layout, cfg.Align = ep.ExpertMajor, int(c.align)
	}
	if c.strict != 0 {
		cfg.Uncovered = ep.Error
	}
	if c.placement != nil {
		cfg.Placement, err = places(c.placement, c.places, cfg.Experts, ranks)
	} else {
		cfg.Replicas = max(1, int(c.replicas))
		_, err = route.Contiguous(cfg.Experts, ranks, cfg.Replicas) // only validates; package ep builds the placement, since it knows the hosts
	}
	if err == nil {
		err = cfg.Validate(ranks)
	}
	return cfg, asArgument(err)
}

//export goEPSlotBytes
func goEPSlotBytes(config C.ep_config_in, ranks C.uint32_t) C.uint64_t {
	c, err := read(config)
	if err != nil || config == nil {
		return 0
	}
	cfg, err := epConfig(&c, int(ranks))
	if err != nil {
		return 0
	}
	//lint:ignore SA1019 serry_ep_slot_bytes is deprecated with it.
	return C.uint64_t(cfg.SlotBytes(int(ranks)))
}

//export goEPOpen
func goEPOpen(id C.serry_group, config C.ep_config_in, handle *C.serry_ep, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	return openLayer("serry_ep_open", id, config, handle, e, func(ctx context.Context, g *pg.Group, cfg ep.Config) (*ep.Buffer, error) {
		if cfg.Policy == ep.Continue {
			return nil, refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_open: SERRY_EP_CONTINUE needs serry_ep_new")
		}
		//lint:ignore SA1019 serry_ep_open is deprecated with it.
		return ep.Open(ctx, ep.FromGroup(g), cfg)
	})
}

//export goEPNew
func goEPNew(id C.serry_group, config C.ep_config_in, handle *C.serry_ep, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	return openLayer("serry_ep_new", id, config, handle, e, ep.New)
}

func openLayer(name string, id C.serry_group, config C.ep_config_in, handle *C.serry_ep, e *C.serry_error,
	open func(context.Context, *pg.Group, ep.Config) (*ep.Buffer, error)) C.int {
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	c, err := read(config)
	if err = first(err, given(name, "config", config), given(name, "ep", handle)); err != nil {
		return fail(e, err, g, 0)
	}
	*handle = 0
	cfg, err := epConfig(&c, g.Size())
	if err != nil {
		return fail(e, err, g, 0)
	}
	buf, err := open(&patience{}, g.Group, cfg)
	if err != nil {
		return fail(e, err, g, 0)
	}
	l := &layer{g: g, family: new(family), buf: buf}
	l.root = l
	*handle = C.serry_ep(handles.add(l))
	if *handle == 0 {
		return fail(e, errHandles, g, 0)
	}
	return C.SERRY_OK
}

func (l *layer) base() *layer { return l }

// withLocked runs f on the layer, step or repairer behind a handle, with the layer's lock held. It reports f's error or
// panic in e, and returns the error's code. missing is the error for a handle of nothing.
func withLocked[T interface{ base() *layer }](id uint64, missing error, e *C.serry_error, f func(T) error) (code C.int) {
	defer caught(&code, e)
	x, ok := get[T](id)
	if !ok {
		return fail(e, missing, nil, 0)
	}
	l := x.base()
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := f(x); err != nil {
		return fail(e, err, l.g, 0)
	}
	return C.SERRY_OK
}

func withLayer(handle C.serry_ep, e *C.serry_error, f func(*layer) error) C.int {
	return withLocked(uint64(handle), errLayer, e, f)
}

// asArgument gives an error the code SERRY_ERR_ARGUMENT.
func asArgument(err error) error {
	if err == nil {
		return nil
	}
	return refuse(C.SERRY_ERR_ARGUMENT, "%v", err)
}

//export goEPDerive
func goEPDerive(handle C.serry_ep, config C.ep_config_in, derived *C.serry_ep, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error { return l.derive("serry_ep_derive", config, derived, nil, &layer{}) })
}

// derive completes d as a layer derived from l. A placement that is not nil replaces that of the config.
func (l *layer) derive(name string, config C.ep_config_in, derived *C.serry_ep, placement *route.Placement, d *layer) error {
	c, err := read(config)
	if err = first(err, given(name, "config", config), given(name, "derived", derived)); err != nil {
		return err
	}
	*derived = 0
	if placement != nil {
		c.placement, c.replicas = nil, 1
	}
	cfg, err := epConfig(&c, l.g.Size())
	if err != nil {
		return err
	}
	cfg.Placement = cmp.Or(placement, cfg.Placement)
	buf, err := l.buf.Derive(cfg)
	if err != nil {
		return asArgument(err)
	}
	d.g, d.family, d.buf, d.derived = l.g, l.family, buf, true
	*derived = C.serry_ep(handles.add(d))
	if *derived == 0 {
		return errHandles
	}
	return nil
}

//export goEPSetTimeout
func goEPSetTimeout(handle C.serry_ep, timeout C.int64_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error { return asArgument(l.buf.SetTimeout(min(time.Duration(timeout), forever))) })
}

//export goEPDescribe
func goEPDescribe(handle C.serry_ep, info *C.serry_ep_info, experts *C.int32_t, capacity C.uint32_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		if err := first(given("serry_ep_describe", "info", info), sized(info)); err != nil {
			return err
		}
		local, cfg := l.buf.Experts(), l.buf.Config()
		for i, ids := 0, optional[int32](experts, int(capacity)); i < min(len(ids), len(local)); i++ {
			ids[i] = int32(local[i])
		}
		active, _ := l.buf.Active()
		agreed, epoch := l.agreed()
		write(info, &C.serry_ep_info{
			joined: flag(cfg.Joining), local_experts: C.uint32_t(len(local)), active: bits(pg.Set(active)),
			agreed: bits(agreed), agreed_epoch: C.uint64_t(epoch),
		})
		return nil
	})
}

//export goEPCount
func goEPCount(handle C.serry_ep, tokens C.uint32_t, experts C.ids_in, perRank, perExpert *C.int32_t, inRank *C.uint8_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		if perRank == nil || perExpert == nil || tokens > 0 && (experts == nil || inRank == nil) {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_count: experts, per_rank, per_expert and in_rank must not be NULL")
		}
		if err := first(onHost("experts", experts), onHost("per_rank", perRank), onHost("per_expert", perExpert), onHost("in_rank", inRank)); err != nil {
			return err
		}
		cfg, n := l.buf.Config(), int(tokens)
		ids, ranks := make([]int32, n*cfg.TopK), cfg.Placement.Ranks
		for i, id := range optional[int64](experts, len(ids)) {
			ids[i] = int32(min(max(id, math.MinInt32), math.MaxInt32)) // an id that does not fit stays out of range
		}
		active, _ := l.buf.Active()
		var table route.Table
		var plan route.Plan
		table.Reset(cfg.Placement, active, l.g.Rank())
		if err := plan.Build(&table, n, cfg.TopK, ids); err != nil {
			return asArgument(err)
		}
		toRank, toExpert, goesTo := array[int32](perRank, ranks), array[int32](perExpert, cfg.Experts), optional[uint8](inRank, n*ranks)
		clear(toExpert)
		clear(goesTo)
		for r := range toRank {
			toRank[r] = int32(plan.TokenCount(r))
			for _, i := range plan.Rows(r) {
				toExpert[ids[i]]++
				goesTo[int(i)/cfg.TopK*ranks+r] = 1
			}
		}
		return nil
	})
}

//export goEPPlace
func goEPPlace(handle C.serry_ep, placement C.ranks_in, n C.uint32_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		if err := given("serry_ep_place", "placement", placement); err != nil {
			return err
		}
		p, err := places(placement, n, l.buf.Config().Experts, l.g.Size())
		if err == nil {
			err = l.buf.SetPlacement(p)
		}
		return asArgument(err)
	})
}

//export goEPAttach
func goEPAttach(handle C.serry_ep, state C.bytes_in, n C.uint32_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		l.buf.Attach(optional[byte]((*C.char)(state), int(n)))
		return nil
	})
}

//export goEPAttached
func goEPAttached(handle C.serry_ep, state unsafe.Pointer, n *C.uint32_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		if err := given("serry_ep_attached", "bytes", n); err != nil {
			return err
		}
		attached := l.buf.Attached()
		copy(optional[byte]((*C.char)(state), int(*n)), attached)
		*n = C.uint32_t(len(attached))
		return nil
	})
}

//export goEPClose
func goEPClose(handle C.serry_ep, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	l, ok := get[*layer](uint64(handle))
	if !ok {
		return fail(e, errLayer, nil, 0)
	}
	handles.remove(uint64(handle))
	if l.derived {
		return C.SERRY_OK
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.gpu.endReservations()
	err := l.buf.Close(&patience{})
	for len(l.open) > 0 {
		l.open[0].err = cmp.Or(l.open[0].err, errDestroyed)
		l.open[0].end()
	}
	if err != nil {
		return fail(e, err, l.g, 0)
	}
	return C.SERRY_OK
}
