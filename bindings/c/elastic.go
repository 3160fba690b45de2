//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"unsafe"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// repairer is the object behind a serry_elastic handle, and wraps an elastic.Manager. The lock of its layer guards it. Its collectives run
// in a private group, so they need not be ordered with the program's own collectives.
type repairer struct {
	*layer
	manager         *elastic.Manager
	group           *pg.Group
	original        *route.Placement // the layer's placement at serry_elastic_new
	layers, experts int
	placed, closed  bool
}

var errRepairer = refuse(C.SERRY_ERR_HANDLE, "no such serry_elastic: it was closed, or never existed")

func elasticConfig(c *C.serry_elastic_config) (cfg elastic.Config, err error) {
	cfg = elastic.Config{
		Layers: int(c.layers), Experts: int(c.experts), Slots: int(c.slots), Replicas: int(c.replicas), Format: C.GoString(c.format),
		RebalanceEvery: int(c.rebalance_every), BytesPerSecond: int64(c.bytes_per_second), PrimaryOnly: c.primary_only != 0, Arrays: [][][]byte{},
		WeightsVersion: uint64(c.weights_version), AvoidSlowRanks: c.avoid_slow_ranks != 0,
	}
	lacksArray := c.weights == nil && c.slots > 0 || c.loaded == nil && c.loaded_count > 0
	if lacksArray || c.layers > elastic.MaxLayers {
		return cfg, refuse(C.SERRY_ERR_ARGUMENT, "serry_elastic_new: want weights, loaded, and at most %d layers", elastic.MaxLayers)
	}
	for _, e := range optional[int32](c.loaded, int(c.loaded_count)) {
		cfg.Loaded = append(cfg.Loaded, int(e))
	}
	if c.slots == 0 {
		return cfg, nil
	}
	all := array[C.serry_elastic_array](c.weights, cfg.Layers*int(c.arrays))
	for layer := range cfg.Layers {
		var arrays [][]byte
		for i, a := range all[layer*int(c.arrays):][:c.arrays] {
			if a.data == nil || uint64(a.slot_bytes) > math.MaxInt/uint64(c.slots) {
				return cfg, refuse(C.SERRY_ERR_ARGUMENT, "serry_elastic_new: array %d of layer %d in weights is NULL or too large", i, layer)
			}
			arrays = append(arrays, array[byte]((*C.char)(a.data), int(a.slot_bytes)*cfg.Slots))
		}
		cfg.Arrays = append(cfg.Arrays, arrays)
	}
	if load, arg := c.load, C.uintptr_t(uintptr(c.load_arg)); load != nil {
		cfg.LoadSlot = func(_ context.Context, layer, expert, slot int) error {
			if code := C.call_slot(load, arg, C.uint32_t(layer), C.uint32_t(expert), C.uint32_t(slot)); code != 0 {
				return fmt.Errorf("load has returned %d", code)
			}
			return nil
		}
	}
	return cfg, nil
}

//export goElasticNew
func goElasticNew(handle C.serry_ep, config C.elastic_config_in, id *C.serry_elastic, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		c, err := read(config)
		if err = first(err, given("serry_elastic_new", "config", config), given("serry_elastic_new", "elastic", id)); err != nil {
			return err
		}
		*id = 0
		r, ctx := &repairer{layer: l, layers: int(c.layers), experts: int(c.experts)}, l.context()
		r.original = l.buf.Config().Placement
		r.group, _, err = l.g.Internal(portKey).Private(ctx, "repair")
		if err != nil {
			return err
		}
		cfg, err := elasticConfig(&c)
		cfg.Log = r.group.Internal(portKey).Log()
		if err == nil {
			r.manager, err = elastic.New(ctx, r.group, cfg)
			err = asArgument(err)
		}
		if err == nil {
			*id = C.serry_elastic(handles.add(r))
			if *id != 0 {
				return nil
			}
			err = errHandles
		}
		_ = r.close() // so that the other ranks do not wait for this one
		return err
	})
}

func (r *repairer) close() error {
	r.closed = true
	_, err := r.group.Internal(portKey).Quit(context.Background())
	if r.manager != nil {
		err = errors.Join(err, r.manager.Close())
	}
	return err
}

func withRepairer(id C.serry_elastic, e *C.serry_error, f func(*repairer) error) C.int {
	return withLocked(uint64(id), errRepairer, e, func(r *repairer) error {
		if r.closed {
			return errRepairer
		}
		return f(r)
	})
}

//export goElasticSync
func goElasticSync(id C.serry_elastic, status *C.serry_elastic_status, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if err := first(given("serry_elastic_sync", "status", status), sized(status)); err != nil {
			return err
		}
		s, err := r.manager.Sync(r.context())
		for errors.As(err, new(*pg.RankLost)) {
			s, err = r.manager.Sync(r.context())
		}
		if errors.Is(err, elastic.ErrIncompatible) {
			return asArgument(err)
		} else if err != nil {
			return err
		}
		r.placed = true
		if s.Changed {
			r.checkOriginal()
		}
		write(status, &C.serry_elastic_status{
			changed: flag(s.Changed), missing: C.uint32_t(s.Missing), survives_rank: flag(s.SurvivesRank), survives_host: flag(s.SurvivesHost),
			busy: flag(s.Busy), version: C.uint64_t(s.Version), fetched_bytes: C.uint64_t(s.FetchedBytes), planned_bytes: C.uint64_t(s.PlannedBytes),
			no_room: C.uint64_t(flag(s.NoRoom)),
		})
		return nil
	})
}

// checkOriginal notes whether the original placement would send rows to a rank that lacks their expert.
func (r *repairer) checkOriginal() {
	r.outdated = nil
	if r.original.Experts != r.experts { // that layer serves other weights
		return
	}
	inWorld, _ := r.group.Active()
	active := r.g.ranks(inWorld)
	for layer := range r.layers {
		for expert, holders := range r.manager.Placement(layer).Replicas {
			lacks := func(rank int) bool { return active.Has(rank) && !slices.Contains(holders, rank) }
			if slices.ContainsFunc(r.original.Replicas[expert], lacks) {
				r.outdated = r.original
				return
			}
		}
	}
}

var errOutdated = errors.New("the experts have moved: dispatch on a layer from serry_elastic_derive")

// isOutdated reports whether p, the layer's placement, is one that a repair has made wrong.
func (l *layer) isOutdated(p *route.Placement) bool {
	if l.outdated == nil || l.observe != nil {
		return false
	}
	return slices.EqualFunc(p.Replicas, l.outdated.Replicas, slices.Equal)
}

func (r *repairer) checkLayer(layer C.uint32_t) error {
	switch {
	case int(layer) >= r.layers:
		return refuse(C.SERRY_ERR_ARGUMENT, "the layer is %d: want 0 to %d", layer, r.layers-1)
	case !r.placed:
		return refuse(C.SERRY_ERR_ARGUMENT, "there is no placement before the first sync")
	}
	return nil
}

//export goElasticDerive
func goElasticDerive(id C.serry_elastic, layer C.uint32_t, config C.ep_config_in, derived *C.serry_ep, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if err := r.checkLayer(layer); err != nil {
			return err
		}
		p := *r.manager.Placement(int(layer))
		p.Ranks = r.g.Size()                                    // the private group's size includes the world's unused capacity
		p.Version = p.Version*elastic.MaxLayers + uint64(layer) // so that no layer takes another's routing
		if p.Hosts != nil {
			p.Hosts = p.Hosts[:p.Ranks]
		}
		return r.derive("serry_elastic_derive", config, derived, &p, r.observing(int(layer)))
	})
}

// observing returns a layer whose dispatches count towards the loads of a layer of the model, and carry its number.
func (r *repairer) observing(index int) *layer {
	l := &layer{observe: func(experts []int32) { r.manager.Observe(index, experts) }}
	if r.layers > 1 { // a single number would tell nothing, and would turn the comparison of positions off
		l.number = C.uint64_t(index + 1)
	}
	return l
}

//export goElasticSlots
func goElasticSlots(id C.serry_elastic, layer C.uint32_t, slots *C.int32_t, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if err := first(given("serry_elastic_slots", "slots", slots), r.checkLayer(layer)); err != nil {
			return err
		}
		out := array[int32](slots, r.experts)
		for expert := range out {
			out[expert] = -1
		}
		for _, expert := range r.manager.Placement(int(layer)).Resident(r.group.Rank()) {
			out[expert] = int32(r.manager.Slot(int(layer), expert))
		}
		return nil
	})
}

//export goElasticSpeeds
func goElasticSpeeds(id C.serry_elastic, speeds *C.uint32_t, ranks C.uint32_t, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if err := first(given("serry_elastic_speeds", "speeds", speeds), r.checkLayer(0)); err != nil {
			return err
		}
		out, known := array[uint32](speeds, int(ranks)), r.manager.Speeds()
		clear(out)
		for rank := range min(len(out), len(known)) {
			out[rank] = uint32(known[rank])
		}
		return nil
	})
}

//export goElasticDrain
func goElasticDrain(id C.serry_elastic, done *C.uint32_t, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if err := given("serry_elastic_drain", "done", done); err != nil {
			return err
		}
		drained, err := r.manager.Drain()
		*done = flag(drained)
		return asArgument(err)
	})
}

//export goElasticRewrite
func goElasticRewrite(id C.serry_elastic, version C.uint64_t, write C.done_call, arg unsafe.Pointer, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if write == nil {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_elastic_rewrite: write is NULL")
		}
		return r.manager.Rewrite(uint64(version), func() error {
			C.call_done(write, arg)
			return nil
		})
	})
}

//export goElasticClose
func goElasticClose(id C.serry_elastic, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		handles.remove(uint64(id))
		return r.close()
	})
}
