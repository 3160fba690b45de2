//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"time"
	"unsafe"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/lanes"
)

var errLanes = refuse(C.SERRY_ERR_HANDLE, "the buffer was destroyed")

// These fail to compile if lanes.h no longer mirrors package kernels.
var (
	_ = [1]int{}[unsafe.Sizeof(kernels.Step{})-C.sizeof_serry_lanes_step]
	_ = [1]int{}[kernels.WholeCombine-C.SERRY_LANES_WHOLE_COMBINE]
)

//export goLanes
func goLanes(call C.int, object C.uint64_t, words *C.uint64_t, data unsafe.Pointer, n C.size_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	err := given("serry_lanes", "words", words)
	if err == nil {
		err = callLanes(call, uint64(object), array[uint64](words, 4), optional[byte]((*C.char)(data), int(n)))
	}
	if err != nil {
		return fail(e, err, nil, 0)
	}
	return C.SERRY_OK
}

func callLanes(call C.int, object uint64, words []uint64, data []byte) error {
	switch call {
	case C.SERRY_LANES_WANTED:
		knob.From(environment())
		on, err := knob.EPKernels.Get()
		words[0] = uint64(flag(on))
		return err
	case C.SERRY_LANES_NEW:
		return newLanes(words)
	case C.SERRY_LANES_LINK:
		return newLink(C.serry_group(object), words)
	case C.SERRY_LANES_CLOSE, C.SERRY_LANES_UNLINK:
		defer handles.remove(object)
	}
	if b, ok := get[*lanes.Buffer](object); ok {
		return callBuffer(call, b, words, data)
	}
	if l, ok := get[*lanes.Link](object); ok {
		return callLink(call, l, words)
	}
	return errLanes
}

func newLanes(words []uint64) error {
	d, err := prepareGPU(C.int32_t(words[0])) // so that a later session loads no kernels beside a waiting gate
	if err != nil {
		return err
	}
	b, err := lanes.New(d, int(words[1]), int(words[2]), words[3])
	if err != nil {
		return err
	}
	words[0] = handles.add(b)
	if words[0] == 0 {
		return first(errHandles, b.Close())
	}
	return nil
}

// newLink leaves the link at once if there is no buffer, so that the others do not wait for such a replacement.
func newLink(id C.serry_group, words []uint64) error {
	g, err := groupOf(id)
	if err != nil {
		return err
	}
	b, ok := get[*lanes.Buffer](words[0])
	l, err := lanes.NewLink(&patience{}, g.Group, b, uint8(words[1]))
	if err != nil {
		return err
	}
	if !ok {
		return first(errLanes, l.Close(context.Background()))
	}
	l.DrainAtBoundaries()
	if err := b.Introduce(l, words[2] != 0); err != nil {
		return first(err, l.Close(context.Background()))
	}
	words[0], words[1] = handles.add(l), uint64(flag(l.SpansHosts()))
	if words[0] == 0 {
		return first(errHandles, l.Close(context.Background()))
	}
	return nil
}

func callBuffer(call C.int, b *lanes.Buffer, words []uint64, data []byte) error {
	switch call {
	case C.SERRY_LANES_CARD:
		words[0] = uint64(copy(data, b.Card().Encode()))
	case C.SERRY_LANES_MAP, C.SERRY_LANES_GROW_LIKE:
		card, err := lanes.ParseCard(data)
		if err == nil && call == C.SERRY_LANES_MAP {
			_, err = b.Map(card)
		} else if err == nil {
			b.GrowLike(card)
			words[0] = uint64(flag(b.Card().Grown))
		}
		return err
	case C.SERRY_LANES_FITS, C.SERRY_LANES_OUTGROWN, C.SERRY_LANES_GROW, C.SERRY_LANES_RUN:
		if len(data) != int(unsafe.Sizeof(kernels.Step{})) {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_lanes: a step cannot have %d bytes", len(data))
		}
		return callStep(call, b, words, (*kernels.Step)(unsafe.Pointer(&data[0])))
	case C.SERRY_LANES_MASK:
		return b.Mask(uintptr(words[0]), words[1])
	case C.SERRY_LANES_SET_MASKED:
		b.SetMasked(uint8(words[0]), uint8(words[1]))
	case C.SERRY_LANES_SKIP:
		return b.Skip(uint8(words[0]))
	case C.SERRY_LANES_CHECK:
		return b.Err()
	case C.SERRY_LANES_FAIL:
		return b.Fail(string(data))
	case C.SERRY_LANES_DRAIN:
		return b.Drain()
	case C.SERRY_LANES_RESET:
		abandoned, err := b.Reset()
		words[0] = uint64(flag(abandoned))
		return err
	case C.SERRY_LANES_SESSION, C.SERRY_LANES_CAN_GROW:
		s, err := b.Session(&patience{}, uint8(words[0]))
		words[0] = uint64(flag(call == C.SERRY_LANES_CAN_GROW && err == nil && b.CanGrow(s)))
		return err
	case C.SERRY_LANES_ROUTE:
		b.Route(routerOf(b, words))
	case C.SERRY_LANES_MAP_MEMBERS:
		if l, ok := get[*lanes.Link](words[0]); ok {
			ctx := &patience{}
			b.MapMembers(ctx, l)
			return ctx.err
		}
	case C.SERRY_LANES_CLOSE:
		return b.Close()
	default:
		return callRouter(call, b.Router(), words, data)
	}
	return nil
}

func callStep(call C.int, b *lanes.Buffer, words []uint64, step *kernels.Step) error {
	switch call {
	case C.SERRY_LANES_FITS:
		return b.Fits(step)
	case C.SERRY_LANES_OUTGROWN:
		words[0] = uint64(flag(b.Outgrown(step)))
		return nil
	case C.SERRY_LANES_GROW:
		return b.Grow(step)
	}
	phase := kernels.Phase(words[2])
	if phase == kernels.Dispatch || phase == kernels.WholeDispatch {
		if err := b.Ready(&patience{}, words[3] != 0); err != nil {
			return err
		}
	}
	return b.Run(uintptr(words[0]), int(words[1]), phase, step)
}

func routerOf(b *lanes.Buffer, words []uint64) lanes.Router {
	switch l, ok := get[*lanes.Link](words[0]); {
	case words[2] != 0:
		return lanes.NewMeeting(b)
	case !ok:
		return nil
	case words[1] != 0:
		return lanes.NewSubsets(b, l)
	default:
		return l
	}
}

// callRouter ignores a call that is for another kind of Router.
func callRouter(call C.int, r lanes.Router, words []uint64, data []byte) error {
	if s, ok := r.(*lanes.Subsets); ok && call == C.SERRY_LANES_KNOW {
		s.Know(lanes.Losses{Epoch: words[0], Present: uint8(words[1]), Gone: uint8(words[2])})
	}
	m, ok := r.(*lanes.Meeting)
	if !ok {
		return nil
	}
	switch call {
	case C.SERRY_LANES_INVITE:
		store, err := newStore(*(**C.serry_store)(unsafe.Pointer(&words[1])))
		if err != nil {
			return err
		}
		timeout, join := time.Duration(words[2]), time.Duration(words[3])
		m.Invite(lanes.Invitation{Ranks: uint8(words[0]), Store: store, Via: string(data), Timeout: timeout, JoinTimeout: join})
	case C.SERRY_LANES_MISSING:
		words[0] = uint64(m.Missing())
	case C.SERRY_LANES_RETIRE:
		m.Retire(uint8(words[0]))
	}
	return nil
}

func callLink(call C.int, l *lanes.Link, words []uint64) (err error) {
	switch call {
	case C.SERRY_LANES_SET_TIMEOUT:
		l.SetTimeout(time.Duration(words[0]))
	case C.SERRY_LANES_AGREED:
		words[0], words[1] = l.Agreed()
		words[2] = uint64(flag(l.Refused()))
	case C.SERRY_LANES_UNLINK:
		err = l.Close(context.Background())
	default:
		err = errLanes
	}
	return err
}
