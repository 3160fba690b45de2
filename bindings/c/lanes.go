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
	if words[2] != 0 {
		l.DrainAtBoundaries()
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
	case C.SERRY_LANES_MAP:
		card, err := lanes.ParseCard(data)
		if err == nil {
			_, err = b.Map(card)
		}
		return err
	case C.SERRY_LANES_FITS, C.SERRY_LANES_RUN:
		if len(data) != int(unsafe.Sizeof(kernels.Step{})) {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_lanes: a step cannot have %d bytes", len(data))
		}
		step := (*kernels.Step)(unsafe.Pointer(&data[0]))
		if call == C.SERRY_LANES_FITS {
			return b.Fits(step)
		}
		return b.Run(uintptr(words[0]), int(words[1]), kernels.Phase(words[2]), step)
	case C.SERRY_LANES_MASK:
		return b.Mask(uintptr(words[0]), words[1])
	case C.SERRY_LANES_SET_MASKED:
		b.SetMasked(uint8(words[0]))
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
	case C.SERRY_LANES_REQUEST:
		r, err := b.NextRequest()
		words[0], words[1], words[2] = uint64(r.Lane), r.Number, uint64(r.Mask)
		return err
	case C.SERRY_LANES_GRANT:
		return grant(b, lanes.Request{Lane: int(words[0] % lanes.Count), Number: words[1]}, words[2])
	case C.SERRY_LANES_CLOSE:
		return b.Close()
	default:
		return errLanes
	}
	return nil
}

// grant leaves the request open after an error, so that the caller can note that before the lane goes out.
func grant(b *lanes.Buffer, r lanes.Request, link uint64) (err error) {
	var s *lanes.Session
	if l, ok := get[*lanes.Link](link); ok {
		s, err = l.Session(context.Background())
	}
	if err == nil {
		b.Grant(r, s)
	}
	return err
}

func callLink(call C.int, l *lanes.Link, words []uint64) (err error) {
	switch call {
	case C.SERRY_LANES_FORM:
		_, err = l.Session(&patience{})
	case C.SERRY_LANES_SET_TIMEOUT:
		l.SetTimeout(time.Duration(words[0]))
	case C.SERRY_LANES_AGREED:
		words[0], words[1] = l.Agreed()
	case C.SERRY_LANES_UNLINK:
		err = l.Close(context.Background())
	default:
		err = errLanes
	}
	return err
}
