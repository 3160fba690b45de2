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
	"time"
	"unsafe"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/pg"
)

// operation holds the Go form of a collective call from C. Each group keeps one spare operation, so that a call allocates nothing.
type operation struct {
	ctx       patience
	call      collectives.Call
	ins, outs [][]byte // reused storage for the lists of input and output buffers
}

func (g *group) take() *operation {
	if o := g.spare.Swap(nil); o != nil {
		return o
	}
	return new(operation)
}

// give keeps an operation as the group's spare, after clearing its references to the program's memory.
func (g *group) give(o *operation) {
	clear(o.ins)
	clear(o.outs)
	o.ctx, o.call = patience{}, collectives.Call{}
	g.spare.Store(o)
}

// memory converts an array of count serry_buffers to slices. It returns a single buffer as one, and several as many, which reuses *scratch.
// what names the argument in errors.
func memory(what string, b *C.serry_buffer, count C.uint32_t, scratch *[][]byte) (one []byte, many [][]byte, err error) {
	if count > 0 && b == nil {
		return nil, nil, refuse(C.SERRY_ERR_ARGUMENT, "%s is NULL, and %s_count is %d", what, what, count)
	}
	*scratch = (*scratch)[:0]
	for i, x := range unsafe.Slice(b, int(count)) {
		if x.data == nil && x.bytes > 0 || x.bytes > math.MaxInt {
			return nil, nil, refuse(C.SERRY_ERR_ARGUMENT, "%s[%d] is %d bytes at %p", what, i, x.bytes, x.data)
		}
		one = unsafe.Slice((*byte)(x.data), int(x.bytes))
		if count > 1 {
			*scratch = append(*scratch, one)
		}
	}
	if count > 1 {
		return nil, *scratch, nil
	}
	return one, nil, nil
}

// read checks the program's call, and converts it into o.call. The part sizes are not copied, and still point to the program's memory.
func (o *operation) read(g *group, c *C.serry_call) (err error) {
	x := &o.call
	x.Kind, x.DType, x.Reduce = collectives.Kind(c.op), dtype.DType(c.dtype), dtype.ReduceOp(c.reduce)
	x.Root, x.Deadline, x.Factor = int(c.root), time.Duration(c.timeout), float64(c.factor)
	if c.op == 0 || x.Kind == collectives.Exchange {
		return refuse(C.SERRY_ERR_ARGUMENT, "there is no operation %d", c.op)
	}
	if c.flags != 0 {
		return refuse(C.SERRY_ERR_ARGUMENT, "flags are %#x, but only send and recv take flags", c.flags)
	}
	if c.timeout < 0 {
		return refuse(C.SERRY_ERR_ARGUMENT, "timeout is %v: it cannot be negative", x.Deadline)
	}
	if err := prepareMemory(c.memory, c.stream); err != nil {
		return err
	}
	x.Stream, x.Host, x.GPU = uintptr(c.stream), c.memory == C.SERRY_HOST_MEMORY, c.memory == C.SERRY_GPU_MEMORY
	if x.In, x.Ins, err = memory("in", c.in, c.in_count, &o.ins); err != nil {
		return err
	}
	if x.Out, x.Outs, err = memory("out", c.out, c.out_count, &o.outs); err != nil {
		return err
	}
	if c.in_parts != nil {
		x.InParts = array[int](c.in_parts, g.Size())
	}
	if c.out_parts != nil {
		x.OutParts = array[int](c.out_parts, g.Size())
	}
	return nil
}

// result fills in the program's serry_result, which may be NULL.
func (g *group) result(to *C.serry_result, r *pg.Result, peer int) { g.resultWith(to, r, peer, 0) }

func (g *group) resultWith(to *C.serry_result, r *pg.Result, peer, bytes int) {
	if to == nil {
		return
	}
	v, other := to, C.serry_result{}
	if to.size != C.sizeof_serry_result {
		v = &other
	}
	v.peer, v.sequence, v.epoch = C.int32_t(peer), C.uint64_t(r.Seq), C.uint64_t(r.Epoch)
	v.bytes = C.uint64_t(bytes)
	v.active = bits(r.Active)
	if g != g.world.all {
		v.active = bits(g.ranks(r.Active))
	}
	if v != to {
		write(to, v)
	}
}

//export goRun
func goRun(id C.serry_group, call C.call_in, result *C.serry_result, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	c := (*C.serry_call)(call)
	if c == nil || c.size != C.sizeof_serry_call {
		x, err := read(call)
		if err = first(err, given("serry_run", "call", call)); err != nil {
			return fail(e, err, g, 0)
		}
		c = &x
	}
	if err := sized(result); err != nil {
		return fail(e, err, g, c.op)
	}
	if isMessage(c.op) {
		if err := g.runMessage(c, result); err != nil {
			g.reflectLocal(lossEpoch(err))
			return fail(e, err, g, c.op)
		}
		return C.SERRY_OK
	}
	o := g.take()
	var r pg.Result
	if err = o.read(g, c); err == nil {
		r, err = g.Do(&o.ctx, &o.call)
		g.reflect(r.Epoch, err)
	}
	g.give(o)
	if err != nil {
		return fail(e, err, g, c.op)
	}
	g.result(result, &r, -1)
	return C.SERRY_OK
}

// message checks a send or a receive, including its peer rank, and returns its buffer.
func (g *group) message(c *C.serry_call) (b pg.Buffer, err error) {
	send := c.op == C.SERRY_OP_SEND
	what, from, count := "out", c.out, c.out_count
	if send {
		what, from, count = "in", c.in, c.in_count
	}
	anybody := c.root == C.SERRY_ANY_RANK && !send && g.Size() > 1
	switch {
	case !anybody && (c.root < 0 || int(c.root) >= g.Size() || int(c.root) == g.Rank()):
		return b, refuse(C.SERRY_ERR_ARGUMENT, "invalid peer rank %d: this is rank %d of %d", c.root, g.Rank(), g.Size())
	case c.flags >= C.SERRY_FAIL_ON_LOSS<<1:
		return b, refuse(C.SERRY_ERR_ARGUMENT, "flags are %#x: see serry_message_flag for the valid ones", c.flags)
	case count > 1:
		return b, refuse(C.SERRY_ERR_ARGUMENT, "%s has %d pieces: a message takes one buffer", what, count)
	}
	b.Data, _, err = memory(what, from, count, new([][]byte))
	return b, first(err, prepareMemory(c.memory, c.stream))
}

// startMessage implements serry_start for a send or a receive.
func (g *group) startMessage(c *C.serry_call) (*pg.Work, error) {
	b, err := g.message(c)
	if err != nil {
		return nil, err
	}
	o := pg.MessageOptions{
		Timeout: time.Duration(c.timeout), TimeoutFromWait: c.flags&C.SERRY_TIMEOUT_FROM_WAIT != 0,
		Confirm: c.flags&C.SERRY_SEND_CONFIRM != 0, Shorter: c.flags&C.SERRY_RECV_SHORTER != 0, FailOnLoss: c.flags&C.SERRY_FAIL_ON_LOSS != 0,
		Stream: uintptr(c.stream), Host: c.memory == C.SERRY_HOST_MEMORY,
	}
	if c.op == C.SERRY_OP_SEND {
		return g.StartSendWith(b, int(c.root), uint32(c.tag), o)
	}
	return g.StartRecvWith(b, int(c.root), uint32(c.tag), o)
}

// runMessage implements serry_run for a send or a receive.
func (g *group) runMessage(c *C.serry_call, result *C.serry_result) error {
	if c.timeout != 0 || c.flags != 0 || c.stream != 0 {
		w, err := g.startMessage(c)
		if err == nil {
			_, err = w.Wait(&patience{})
			if !w.Done() {
				w.Cancel(err) // the buffer must be free for the program to reuse when this call returns
			}
			g.sent(result, w.From(), w.Bytes())
		}
		return err
	}
	b, err := g.message(c)
	if err != nil {
		return err
	}
	from, ctx := int(c.root), &patience{}
	switch {
	case c.op == C.SERRY_OP_SEND:
		from, err = -1, g.Send(ctx, b, from, uint32(c.tag))
	case from == C.SERRY_ANY_RANK:
		from, err = g.RecvAny(ctx, b, uint32(c.tag))
	default:
		err = g.Recv(ctx, b, from, uint32(c.tag))
	}
	if from < 0 || err != nil {
		b.Data = nil
	}
	g.sent(result, from, len(b.Data))
	return err
}

// sent fills in the result of a send or a receive. A message has no sequence number, so the result has only the current epoch and ranks,
// the sender and the size.
func (g *group) sent(to *C.serry_result, from, bytes int) {
	s, epoch := g.Active()
	g.resultWith(to, &pg.Result{Epoch: epoch, Active: s}, from, bytes)
}

func isMessage(op C.uint8_t) bool { return op == C.SERRY_OP_SEND || op == C.SERRY_OP_RECV }

// work is the object behind a serry_work handle: an asynchronous operation from serry_start.
type work struct {
	*pg.Work
	g  *group
	op C.uint8_t
}

//export goStart
func goStart(id C.serry_group, call C.call_in, handle *C.serry_work, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	c, err := read(call)
	if err = first(err, given("serry_start", "call", call), given("serry_start", "work", handle)); err != nil {
		return fail(e, err, g, 0)
	}
	*handle = 0
	var w *pg.Work
	if isMessage(c.op) {
		w, err = g.startMessage(&c)
	} else {
		var o operation // not the group's spare, because the work keeps its slices
		if err = o.read(g, &c); err == nil {
			o.call.InParts, o.call.OutParts = slices.Clone(o.call.InParts), slices.Clone(o.call.OutParts)
			w, err = g.Start(&o.call)
		}
	}
	if err != nil {
		return fail(e, err, g, c.op)
	}
	*handle = C.serry_work(handles.add(&work{w, g, c.op}))
	if *handle == 0 {
		_, _ = w.Wait(context.Background()) // the buffers must be free for the program to reuse when this call returns
		return fail(e, errHandles, g, c.op)
	}
	return C.SERRY_OK
}

//export goWait
func goWait(handle C.serry_work, timeout C.int64_t, result *C.serry_result, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, ok := get[*work](uint64(handle))
	if !ok {
		return fail(e, errWork, nil, 0)
	}
	if err := sized(result); err != nil {
		return fail(e, err, w.g, w.op)
	}
	var r pg.Result
	var err error
	switch {
	case timeout >= 0:
		ctx := &patience{}
		if timeout > 0 && !w.Done() {
			ctx = within(time.Duration(timeout))
			defer ctx.stop()
		}
		r, err = w.Wait(ctx)
		if isMessage(w.op) {
			w.g.reflectLocal(lossEpoch(err))
		} else {
			w.g.reflect(r.Epoch, err)
		}
	case w.Done():
		r, err = w.Outcome()
	default:
		w.StartTimeout()
		err = context.DeadlineExceeded
	}
	if err != nil {
		if w.Done() && errors.Is(err, context.DeadlineExceeded) {
			if _, own := w.Outcome(); own == err { // the operation's own timeout, and not that of this wait
				err = late{err}
			}
		} else if timeout > 0 && errors.Is(err, context.DeadlineExceeded) {
			err = fmt.Errorf("%w after %v; the operation is still pending", err, time.Duration(timeout))
		}
		return fail(e, err, w.g, w.op)
	}
	if isMessage(w.op) {
		w.g.sent(result, w.From(), w.Bytes())
	} else {
		w.g.result(result, &r, -1)
	}
	return C.SERRY_OK
}

//export goDone
func goDone(handle C.serry_work) C.int {
	if w, ok := get[*work](uint64(handle)); ok && !w.Done() {
		return 0
	}
	return 1
}

//export goOnDone
func goOnDone(handle C.serry_work, f C.done_call, arg unsafe.Pointer, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, ok := get[*work](uint64(handle))
	switch {
	case !ok:
		return fail(e, errWork, nil, 0)
	case f == nil:
		return fail(e, refuse(C.SERRY_ERR_ARGUMENT, "serry_on_done: f is NULL"), w.g, w.op)
	}
	w.Then(func() { C.call_done(f, arg) })
	return C.SERRY_OK
}

//export goWorkFree
func goWorkFree(handle C.serry_work) {
	if _, ok := get[*work](uint64(handle)); ok {
		handles.remove(uint64(handle))
	}
}
