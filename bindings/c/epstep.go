//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"cmp"
	"errors"
	"math"
	"runtime"
	"unsafe"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/pg"
)

// step is the object behind a serry_ep_step handle, and wraps an ep.Handle. The lock of its layer guards it.
type step struct {
	*layer
	h    ep.Handle
	pins runtime.Pinner // pins the Go memory that C has been given pointers to

	unsummed      bool // serry_ep_combine_options.unsummed
	inStreamOrder bool // the present call may leave its last work queued on the program's stream
}

// context returns the context of a call on the step.
func (s *step) context() *patience {
	if s.inStreamOrder {
		return &patience{values: s.gpu.ordered}
	}
	return s.layer.context()
}

var (
	errStep    = refuse(C.SERRY_ERR_HANDLE, "no such step: it was released, or never existed")
	errRouting = refuse(C.SERRY_ERR_HANDLE, "no such routing: it was freed, or never existed")
)

// tensor returns a Tensor over n elements of the program's memory. p may be NULL.
func tensor(p unsafe.Pointer, n int, dt ep.DType) ep.Tensor {
	return ep.Tensor{DType: dt, Data: optional[byte]((*C.char)(p), n*dt.Size())}
}

// optional is like array, but returns nil if p is NULL.
func optional[T, C any](p *C, n int) []T {
	if p == nil {
		return nil
	}
	return array[T](p, n)
}

// batchOf converts the program's batch, without copying its data. It refuses a missing x or experts on this rank alone. Any other missing
// input fails the step on all ranks. A routing that is not nil takes the place of the ids.
func (l *layer) batchOf(b *C.serry_ep_batch, routing *ep.Routing, cfg *ep.Config, extra *[ep.MaxExtra][]byte) (in ep.Batch, err error) {
	if b.invalid != nil {
		return ep.Batch{Invalid: errors.New(C.GoString(b.invalid))}, nil
	}
	tokens, hasIDs := int(b.tokens), b.experts != nil || b.experts64 != nil || b.routing != 0
	in.Routing = routing
	if tokens > 0 && (b.x == nil && !cfg.CombineOnly || !hasIDs && routing == nil) {
		return in, refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_dispatch: x and experts of %d tokens must be given", b.tokens)
	}
	if b.scales != nil && !cfg.FP8 {
		return in, refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_dispatch: scales are given, but the layer's config has no fp8")
	}
	if b.routing != 0 {
		var ok bool
		in.Routing, ok = get[*ep.Routing](uint64(b.routing))
		if !ok {
			return in, errRouting
		}
	}
	in.X = tensor(b.x, tokens*cfg.Hidden, cfg.DType)
	if b.scales != nil {
		in.X, in.Scales = tensor(b.x, tokens*cfg.Hidden, ep.F8E4M3), array[float32](b.scales, tokens*((cfg.Hidden+127)/128))
	}
	if cfg.Encoding != 0 {
		in.X = tensor(b.x, tokens*cfg.Hidden, dtype.U8)
	}
	in.Experts, in.Weights = optional[int32](b.experts, tokens*cfg.TopK), optional[float32](b.weights, tokens*cfg.TopK)
	in.Experts64, in.Renumber = optional[int64](b.experts64, tokens*cfg.TopK), optional[int32](b.renumber, int(min(b.renumber_count, 1<<24)))
	in.Owners = optional[int32](b.owners, cfg.Experts)
	if in.Into, err = destinationOf(b.into, cfg); err != nil {
		return in, err
	}
	for i, p := range b.extra {
		extra[i] = optional[byte]((*C.char)(p), tokens*cfg.Extra[i])
	}
	in.Extra = extra[:]
	return in, nil
}

// destinationOf converts the program's destination, which may be NULL, without copying its data.
func destinationOf(p *C.serry_ep_destination, cfg *ep.Config) (ep.Destination, error) {
	d, err := read(p)
	if err != nil || p == nil {
		return ep.Destination{}, err
	}
	rows, dt := int(d.blocks)*cmp.Or(cfg.BlockRows, cfg.Placement.Ranks*cfg.MaxTokens), cfg.DType
	if cfg.FP8 || cfg.Encoding != 0 {
		dt = dtype.U8
	}
	return ep.Destination{X: tensor(d.x, rows*cfg.Hidden, dt).Data, Scales: optional[float32](d.scales, rows*((cfg.Hidden+127)/128)),
		Counts: optional[int32](d.counts, int(d.blocks)), ColumnMajor: d.column_major != 0}, nil
}

//export goEPDispatch
func goEPDispatch(handle C.serry_ep, batch C.ep_batch_in, id *C.serry_ep_step, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		_, err := l.dispatch(batch, id, false)
		return err
	})
}

// dispatch starts a step, and stores its handle in *id. located sets ep.Batch.Located.
func (l *layer) dispatch(batch C.ep_batch_in, id *C.serry_ep_step, located bool) (*step, error) {
	b, err := read(batch)
	if err = first(err, given("serry_ep_dispatch", "batch", batch), given("serry_ep_dispatch", "step", id)); err != nil {
		return nil, err
	}
	*id = 0
	cfg := l.buf.Config()
	var extra [ep.MaxExtra][]byte
	in, err := l.batchOf(&b, nil, &cfg, &extra)
	if err != nil {
		return nil, err
	}
	in.Located = located
	s, err := l.start(in, b.layer)
	if err != nil {
		return nil, err
	}
	*id = C.serry_ep_step(handles.add(s))
	if *id == 0 {
		s.h.Release()
		return nil, errHandles
	}
	return s, nil
}

// start starts a step. number is serry_ep_batch.layer.
func (l *layer) start(in ep.Batch, number C.uint64_t) (*step, error) {
	if in.Invalid == nil && l.isOutdated(l.buf.Config().Placement) {
		in = ep.Batch{Invalid: errOutdated}
	}
	l.buf.SetLayer(int(min(cmp.Or(number, l.number), math.MaxInt32)) - 1)
	h, err := l.buf.StartDispatchBatch(l.context(), in)
	if err != nil {
		l.g.reflectLocal(lossEpoch(err))
		return nil, err
	}
	if l.observe != nil && in.Routing == nil {
		l.observe(h.Experts())
	}
	return &step{layer: l, h: h}, nil
}

// receive waits for the rows of a step, and returns the ranks and the epoch of its dispatch.
func (s *step) receive() (active pg.Set, epoch uint64, err error) {
	if err := s.h.Recv(s.context()); err != nil {
		s.g.reflect(0, err)
		return active, 0, err
	}
	ranks, epoch := s.h.Active()
	s.ended(pg.Set(ranks), epoch)
	return pg.Set(ranks), epoch, nil
}

// pinned pins a slice of the step and returns its address, which C may keep until the step is released. It returns nil for an empty slice.
func pinned[T any](s *step, x []T) unsafe.Pointer {
	if len(x) == 0 {
		return nil
	}
	s.pins.Pin(&x[0])
	return unsafe.Pointer(&x[0])
}

//export goEPReceive
func goEPReceive(id C.serry_ep_step, rows *C.serry_ep_rows, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		if err := first(given("serry_ep_receive", "rows", rows), sized(rows)); err != nil {
			return err
		}
		active, _, err := s.receive()
		if err != nil {
			return err
		}
		s.pins.Unpin()
		r := C.serry_ep_rows{block_count: C.uint32_t(len(s.h.Blocks()))}
		s.pointAtRows(&r)
		s.pointAtChoices(&r)
		r.counts, r.local_experts = (*C.int32_t)(pinned(s, s.h.Counts())), C.uint64_t(len(s.h.Counts()))
		r.blocks = (*C.serry_ep_block)(pinned(s, s.h.Blocks()))
		r.expert, r.source = (*C.int32_t)(pinned(s, s.h.RowExpert())), (*C.int32_t)(pinned(s, s.h.RowSource()))
		r.token, r.choice = (*C.int32_t)(pinned(s, s.h.RowToken())), (*C.int32_t)(pinned(s, s.h.RowChoice()))
		r.active = bits(active)
		write(rows, &r)
		return nil
	})
}

// pointAtRows sets the number of the received rows, and the addresses of their tensors.
func (s *step) pointAtRows(r *C.serry_ep_rows) {
	r.rows, r.x, r.scales = C.uint32_t(s.h.Rows()), pinned(s, s.h.XTensor().Data), (*C.float)(pinned(s, s.h.Scales()))
	for i := range r.extra {
		r.extra[i] = pinned(s, s.h.Extra(i))
	}
}

func (s *step) pointAtChoices(r *C.serry_ep_rows) {
	r.top_k_experts, r.top_k_weights = (*C.int32_t)(pinned(s, s.h.TopKExperts())), (*C.float)(pinned(s, s.h.TopKWeights()))
}

// C reads an ep.Block as a serry_ep_block. This declaration fails to compile if their sizes differ.
var _ = [1]struct{}{}[unsafe.Sizeof(ep.Block{})-unsafe.Sizeof(C.serry_ep_block{})]

//export goEPPrepareCombine
func goEPPrepareCombine(id C.serry_ep_step, options C.ep_combine_options_in, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error { return s.prepareCombine(options) })
}

func (s *step) prepareCombine(options C.ep_combine_options_in) error {
	o, err := read(options)
	if err = first(err, given("serry_ep_prepare_combine", "options", options)); err != nil {
		return err
	}
	cfg, tokens := s.buf.Config(), s.h.Tokens()
	prepared := ep.CombineOptions{Hidden: cmp.Or(int(o.hidden), cfg.Hidden), DType: cmp.Or(ep.DType(o.dtype), cfg.DType), Copy: o.copy != 0,
		Mark: o.mark != 0, Unsummed: o.unsummed != 0}
	if uint32(ep.DType(o.dtype)) != uint32(o.dtype) || prepared.Hidden > 1<<24 {
		return refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_prepare_combine: dtype %d or hidden %d is out of range", o.dtype, o.hidden)
	}
	prepared.Skip, prepared.Sums = optional[uint8](o.skip, tokens*cfg.TopK), tensor(o.sums, s.outputRows(prepared.Unsummed)*prepared.Hidden, prepared.DType).Data
	for i, p := range o.bias {
		prepared.Bias[i] = tensor(p, tokens*prepared.Hidden, prepared.DType).Data
	}
	if err := s.h.PrepareCombine(prepared); err != nil {
		return err
	}
	s.unsummed = prepared.Unsummed
	return nil
}

// outputRows returns the number of rows that the combine gives back to this rank.
func (s *step) outputRows(unsummed bool) int {
	if unsummed {
		return s.h.Tokens() * s.buf.Config().TopK
	}
	return s.h.Tokens()
}

//export goEPCombine
func goEPCombine(id C.serry_ep_step, y C.bytes_in, weights C.floats_in, experts C.ids_in, started *C.int32_t, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		if experts != nil && started == nil {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_combine_if_routed: started is NULL")
		}
		ok, err := s.combine(unsafe.Pointer(y), weights, experts)
		if started != nil {
			*started = C.int32_t(flag(ok))
		}
		return err
	})
}

func (s *step) combine(y unsafe.Pointer, weights *C.float, experts *C.int64_t) (started bool, err error) {
	hidden, dt := s.h.ResultRow()
	n, choices := s.h.Rows()*hidden, s.h.Tokens()*s.buf.Config().TopK
	if n > 0 && y == nil {
		return false, refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_combine: y of %d rows is NULL", s.h.Rows())
	}
	return s.h.StartCombineIfRouted(s.context(), tensor(y, n, dt), optional[float32](weights, choices), optional[int64](experts, choices))
}

//export goEPResult
func goEPResult(id C.serry_ep_step, output C.ep_output_in, result *C.serry_result, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error { return s.result(output, result) })
}

func (s *step) result(output C.ep_output_in, result *C.serry_result) error {
	o, err := read(output)
	if err = first(err, given("serry_ep_result", "output", output), sized(result)); err != nil {
		return err
	}
	tokens := s.h.Tokens()
	if tokens > 0 && o.y == nil {
		return refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_result: y of %d tokens is NULL", tokens)
	}
	hidden, dt := s.h.ResultRow()
	out := ep.Output{YTensor: tensor(o.y, s.outputRows(s.unsummed)*hidden, dt), Missing: optional[uint8](o.missing, tokens),
		LostMass: optional[float32](o.lost_mass, tokens), MissingExperts: optional[int32](o.missing_experts, tokens*s.buf.Config().TopK)}
	r, err := s.h.Result(s.context(), &out)
	if err != nil {
		s.g.reflect(0, err)
		return err
	}
	s.ended(pg.Set(r.Active), r.Epoch)
	if o.marked != nil {
		*o.marked = C.int32_t(flag(r.Marked))
	}
	write(result, &C.serry_result{peer: -1, sequence: C.uint64_t(r.Seq), epoch: C.uint64_t(r.Epoch), active: bits(pg.Set(r.Active))})
	return nil
}

//export goEPRelease
func goEPRelease(id C.serry_ep_step) {
	var code C.int
	defer caught(&code, nil)
	s, ok := get[*step](uint64(id))
	if !ok || !handles.remove(uint64(id)) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
}

func (s *step) release() {
	s.h.Release()
	s.pins.Unpin()
}

//export goEPOutputRows
func goEPOutputRows(id C.serry_ep_step, y *unsafe.Pointer, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		if err := given("serry_ep_output_rows", "y", y); err != nil {
			return err
		}
		t, err := s.h.YTensor()
		*y = pinned(s, t.Data)
		return err
	})
}

func withStep(id C.serry_ep_step, e *C.serry_error, f func(*step) error) C.int {
	return withLocked(uint64(id), errStep, e, f)
}

//export goEPReserve
func goEPReserve(id C.serry_ep_step, rows *C.serry_ep_rows, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		if err := first(given("serry_ep_reserve", "rows", rows), sized(rows)); err != nil {
			return err
		}
		x, scales, err := s.h.Reserve()
		write(rows, &C.serry_ep_rows{x: pinned(s, x), scales: (*C.float)(pinned(s, scales))})
		return err
	})
}

// keptRows is the object behind a serry_ep_memory handle: rows that outlive their step. g keeps the World reachable, so that its arena is
// not unmapped.
type keptRows struct {
	g    *group
	free func()
}

//export goEPKeepRows
func goEPKeepRows(id C.serry_ep_step, rows C.bytes_in, memory *C.serry_ep_memory, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		if err := given("serry_ep_keep_rows", "memory", memory); err != nil {
			return err
		}
		var err error
		*memory, err = s.keepRows(optional[byte]((*C.char)(rows), 1))
		return err
	})
}

// keepRows returns a handle that keeps some memory of the step.
func (s *step) keepRows(rows []byte) (C.serry_ep_memory, error) {
	free, err := s.h.Keep(rows)
	if err != nil {
		return 0, asArgument(err)
	}
	memory := C.serry_ep_memory(handles.add(&keptRows{s.g, free}))
	if memory == 0 {
		free()
		return 0, errHandles
	}
	return memory, nil
}

//export goEPFreeRows
func goEPFreeRows(id C.serry_ep_memory) {
	var code C.int
	defer caught(&code, nil)
	if k, ok := get[*keptRows](uint64(id)); ok && handles.remove(uint64(id)) {
		k.free()
	}
}

//export goEPCheck
func goEPCheck(id C.serry_ep_step, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error { return s.h.Err() })
}

//export goEPFail
func goEPFail(id C.serry_ep_step, why C.text_in, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		return s.h.Fail(s.context(), errors.New(C.GoString(why)))
	})
}

//export goEPKeepRouting
func goEPKeepRouting(id C.serry_ep_step, routing *C.serry_ep_routing, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		if err := given("serry_ep_keep_routing", "routing", routing); err != nil {
			return err
		}
		r := s.h.Routing()
		*routing = 0
		if r == nil {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_keep_routing: the step has not been received, or has failed")
		}
		*routing = C.serry_ep_routing(handles.add(r))
		if *routing == 0 {
			return errHandles
		}
		return nil
	})
}

//export goEPFreeRouting
func goEPFreeRouting(id C.serry_ep_routing) {
	var code C.int
	defer caught(&code, nil)
	if _, ok := get[*ep.Routing](uint64(id)); ok {
		handles.remove(uint64(id))
	}
}
