//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"unsafe"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/pg"
)

// sentBatch is what outlasts a dispatch. The steps that reuse its routing share it.
type sentBatch struct {
	layer   C.uint64_t // serry_ep_batch.layer
	ids     []int32
	routing *ep.Routing // nil until the rows have arrived
	rows    int
	active  pg.Set

	first, latest []origin // the latter lacks the sources of ranks that have been lost since
}

// origin says where one received row came from. Padding has none, so that a step's cost follows its rows.
type origin struct{ row, source, token, choice int32 }

//export goSteps
func goSteps(c *C.serry_steps_call, e *C.serry_error) C.int {
	if c.verb < C.SERRY_STEPS_ARRIVE {
		return withLayer(c.layer, e, func(l *layer) error {
			defer func() { c.started = C.uint64_t(l.started) }()
			return l.serve(c)
		})
	}
	return withLocked(uint64(c.step.id), errStep, e, func(s *orderedStep) error {
		defer func() { c.started = C.uint64_t(s.started) }()
		return s.serve(c)
	})
}

//export goStepForget
func goStepForget(id C.serry_ep_step) { handles.remove(uint64(id)) }

func reasonOf(why *C.char) error { return errors.New(C.GoString(why)) }

func (l *layer) serve(c *C.serry_steps_call) (err error) {
	switch c.verb {
	case C.SERRY_STEPS_DISPATCH:
		return l.send(c)
	case C.SERRY_STEPS_REFUSE_ANY:
		return l.refuseAny(reasonOf(c.why))
	case C.SERRY_STEPS_SKIP_ALL:
		return l.skipUntil(nil, errSkipped)
	case C.SERRY_STEPS_FINISH_COMBINES:
		for _, s := range slices.Clone(l.open) {
			if s.combined && errors.Is(s.complete(), errInterrupted) {
				return errInterrupted
			}
		}
	case C.SERRY_STEPS_DRAIN:
		for err == nil && len(l.open) > 0 {
			_, err = l.open[0].retire(errSkipped)
		}
	}
	return err
}

func (s *orderedStep) serve(c *C.serry_steps_call) error {
	switch c.verb {
	case C.SERRY_STEPS_ARRIVE:
		if s.shared.arrived == 0 { // an error of the combine belongs to that half's hook, as on the other ranks
			return s.complete()
		}
	case C.SERRY_STEPS_COMPLETE:
		return s.complete()
	case C.SERRY_STEPS_RESULTS:
		if err := s.reopen(c.layer); err != nil || s.buf.Config().GPU {
			return err
		}
		y, err := s.h.YTensor()
		c.data = pinned(s.step, y.Data)
		return s.failed(cmp.Or(err, s.keep(y.Data)))
	case C.SERRY_STEPS_COMBINE:
		return s.combineAgainIfOver(c)
	case C.SERRY_STEPS_REFUSE:
		return s.refuseCombine(reasonOf(c.why))
	case C.SERRY_STEPS_ABANDON:
		everywhere, _ := s.abandon(reasonOf(c.why))
		c.answer = flag(everywhere)
	case C.SERRY_STEPS_INTERRUPT:
		s.interrupt()
	case C.SERRY_STEPS_IDS:
		copy(optional[int32]((*C.char)(c.data), len(s.sent.ids)), s.sent.ids)
	case C.SERRY_STEPS_ORIGINS:
		expand(c.data, s.sent.rows, s.sent.latest)
	case C.SERRY_STEPS_FIRST_ORIGINS:
		expand(c.data, s.sent.rows, s.sent.first)
	}
	return nil
}

func (l *layer) send(c *C.serry_steps_call) error {
	if c.batch.invalid != nil && c.wait != 0 {
		return l.refuseDispatch(reasonOf(c.batch.invalid))
	}
	s := &orderedStep{shared: c.step}
	if earlier, ok := get[*orderedStep](uint64(c.earlier)); ok {
		s.sent = earlier.sent
	} else {
		s.sent = new(sentBatch)
	}
	s.sent.layer = cmp.Or(c.batch.layer, s.sent.layer)
	cfg := l.buf.Config()
	var extra [ep.MaxExtra][]byte
	in, err := l.batchOf(c.batch, s.sent.routing, &cfg, &extra)
	if err != nil {
		return err
	}
	in.Located = c.located != 0
	if err := l.begin(s, in); err != nil {
		return err
	}
	c.step.id = C.serry_ep_step(handles.add(s))
	if c.step.id == 0 {
		return s.failed(errHandles)
	}
	if in.Routing == nil {
		s.sent.ids = slices.Clone(s.h.Experts())
	}
	if cfg.Layout == ep.Padded && !cfg.GPU && in.Routing == nil { // the program needs their address before they arrive
		x, scales, err := s.h.Reserve()
		c.step.rows.x, c.step.rows.scales = pinned(s.step, x), (*C.float)(pinned(s.step, scales))
		if err = cmp.Or(err, s.keep(x)); err != nil {
			return s.failed(err)
		}
	}
	if c.wait == 0 {
		return nil
	}
	return s.completeAtOnce()
}

func (s *orderedStep) combineAgainIfOver(c *C.serry_steps_call) error {
	if err := s.reopen(c.layer); err != nil {
		return err
	}
	if err := s.skipUntil(s, errSkipped); err != nil {
		return err
	}
	if err := s.prepareCombine(c.combine.options); err != nil {
		return s.failed(err)
	}
	started, err := s.combine(c.combine.y, c.combine.weights, c.combine.experts)
	if !started {
		return s.failed(err)
	}
	c.combine.started, s.combined, s.shared.phase = 1, true, C.SERRY_STEP_COMBINING
	s.shared.output = *c.combine.output
	if c.wait == 0 {
		return nil
	}
	return s.completeAtOnce()
}

// completeAtOnce completes a half in the call that has started it. The program has queued nothing in between, so the last work of a
// low-latency half can stay on its stream.
func (s *orderedStep) completeAtOnce() error {
	current := s.step
	current.inStreamOrder = s.buf.Config().Layout == ep.Padded
	defer func() { current.inStreamOrder = false }()
	return s.complete()
}

// keep makes host memory of the step outlast it, for the program.
func (s *orderedStep) keep(rows []byte) (err error) {
	if len(rows) > 0 {
		s.shared.memory, err = s.keepRows(rows)
	}
	return err
}

// describe tells the program of the rows that have arrived.
func (s *orderedStep) describe(active pg.Set) error {
	sent, h, to, cfg := s.sent, s.h, s.shared, s.buf.Config()
	if sent.routing == nil {
		sent.routing, sent.rows, sent.active, sent.first = h.Routing(), h.Rows(), active, originsOf(h)
		sent.latest = sent.first
	} else if h.Rows() != sent.rows {
		const text = "handle is stale: it is for %d rows, but the handles of the other ranks give %d"
		return s.refuseCombine(fmt.Errorf(text, sent.rows, h.Rows()))
	} else if active != sent.active {
		sent.latest = originsOf(h)
	}
	to.has_lost_rows = flag(active != sent.active)
	if to.arrived != 0 {
		return nil
	}
	if x := h.XTensor().Data; to.rows.x == nil && !cfg.GPU {
		if err := s.keep(x); err != nil {
			return s.failed(err)
		}
	}
	s.pointAtRows(&to.rows)
	to.arrived, to.rows.active = 1, bits(active)
	if cfg.Layout == ep.PerRank {
		s.pointAtChoices(&to.rows)
	}
	copy(optional[int32](to.counts, len(h.Counts())), h.Counts())
	if to.scales != nil {
		layOutScales(to, h)
	}
	return nil
}

func originsOf(h ep.Handle) []origin {
	sources, tokens, choices, blocks := h.RowSource(), h.RowToken(), h.RowChoice(), h.Blocks()
	if len(blocks) == 0 {
		blocks = []ep.Block{{Count: h.Rows()}}
	}
	count := 0
	for _, b := range blocks {
		count += b.Count
	}
	origins := make([]origin, 0, count)
	for _, b := range blocks {
		for row := b.Offset; row < b.Offset+b.Count; row++ {
			o := origin{int32(row), sources[row], tokens[row], -1}
			if len(choices) > 0 {
				o.choice = choices[row]
			}
			origins = append(origins, o)
		}
	}
	return origins
}

// expand writes origins as int32 [3][rows], with -1 for padding.
func expand(to unsafe.Pointer, rows int, origins []origin) {
	table := optional[int32]((*C.char)(to), 3*rows)
	for i := range table {
		table[i] = -1
	}
	for _, o := range origins {
		row := int(o.row)
		table[row], table[rows+row], table[2*rows+row] = o.source, o.token, o.choice
	}
}

// layOutScales copies the scales of the rows that have arrived. With ue8m0, four exponents share an element.
func layOutScales(to *C.serry_step, h ep.Handle) {
	scales, blocks := optional[uint32](unsafe.SliceData(h.Scales()), len(h.Scales())), h.Blocks()
	if len(scales) == 0 {
		return
	}
	groups, room := len(scales)/h.Rows(), h.Rows()/len(blocks)
	columns := groups >> (2 * to.ue8m0)
	elements, rowStride, columnStride := array[uint32]((*C.char)(to.scales), h.Rows()*columns), columns, 1
	if to.column_major != 0 {
		rowStride, columnStride = 1, room
	}
	for _, b := range blocks {
		for row := range b.Count {
			from, at := scales[(b.Offset+row)*groups:][:groups], elements[b.Offset*columns+row*rowStride:]
			for column := range columns {
				element := from[column]
				if to.ue8m0 != 0 {
					four := from[4*column:][:4]
					element = four[0]>>23&255 | four[1]>>23&255<<8 | four[2]>>23&255<<16 | four[3]>>23<<24
				}
				at[column*columnStride] = element
			}
		}
	}
}
