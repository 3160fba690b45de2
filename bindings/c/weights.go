//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"strings"
	"time"
	"unsafe"

	"github.com/serry-project/serry/internal/weights"
	"github.com/serry-project/serry/internal/weights/rollout"
)

const weightsTimeout = 10 * time.Minute

var errWeights = refuse(C.SERRY_ERR_HANDLE, "no such serry_weights: it was closed, never existed, or has the other role")

// This declaration fails to compile if the limit in the header differs from the one in Go.
var _ [C.SERRY_WEIGHTS_MAX_DIMS]struct{} = [rollout.MaxDims]struct{}{}

// weightsNode is a *weights.Publisher or a *weights.Receiver.
type weightsNode interface {
	Wait(context.Context) error
	Rebind(data [][]byte) error
	Close()
}

// withWeights runs f on the node behind a handle, and reports its error.
func withWeights[T weightsNode](id C.serry_weights, e *C.serry_error, f func(T) error) (code C.int) {
	defer caught(&code, e)
	n, err := lookup[T](id, errWeights)
	if err == nil {
		err = f(n)
	}
	for kind, code := range map[error]C.int{
		weights.ErrMismatch: C.SERRY_ERR_MISMATCH, weights.ErrNoHolder: C.SERRY_ERR_PEER_LOST, weights.ErrDisagree: C.SERRY_ERR_FAILED,
	} {
		if errors.Is(err, kind) {
			return fail(e, &engineError{err, code}, nil, 0)
		}
	}
	return outcome(e, err)
}

func addresses(list *C.char) []string {
	return strings.FieldsFunc(C.GoString(list), func(r rune) bool { return r == ',' || r == ' ' })
}

func slicesOf(slices *C.serry_weights_slice, count C.uint32_t) (list []rollout.Slice, data [][]byte, err error) {
	if count > 0 {
		err = given("serry_weights", "slices", slices)
	}
	for _, s := range optional[C.serry_weights_slice](slices, int(count)) {
		name := C.GoString(s.name)
		if s.dims > rollout.MaxDims {
			return nil, nil, refuse(C.SERRY_ERR_ARGUMENT, "tensor %q has %d dimensions: want at most %d", name, s.dims, rollout.MaxDims)
		}
		var shape, start, extent []int
		for d := range s.dims {
			shape, start, extent = append(shape, int(s.shape[d])), append(start, int(s.start[d])), append(extent, int(s.extent[d]))
		}
		slice := rollout.Slice{Name: name, Type: C.GoString(s._type), ElementBytes: int(s.element_bytes), Shape: shape, Box: rollout.NewBox(start, extent)}
		if err := slice.Check(); err != nil {
			return nil, nil, refuse(C.SERRY_ERR_ARGUMENT, "%v", err)
		}
		list, data = append(list, slice), append(data, optional[byte]((*C.char)(s.data), slice.Bytes()))
	}
	return list, data, err
}

//export goWeightsOpen
func goWeightsOpen(handle C.serry_engine, config C.weights_config_in, id *C.serry_weights, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, missing := lookup[*engine](handle, errEngine)
	c, unread := read(config)
	list, data, err := slicesOf(c.slices, c.count)
	if err = first(missing, unread, err, given("serry_weights_open", "weights", id)); err != nil {
		return outcome(e, err)
	}
	cfg := weights.Config{Engine: x.Engine, Peers: addresses(c.peers), Job: C.GoString(c.job), Stall: time.Duration(c.stall)}
	if c.progress != 0 {
		cfg.Progress = os.Stderr
	}
	var n weightsNode
	*id = 0
	if c.ranks > 0 {
		n, err = weights.NewPublisher(cfg, list, int(c.rank), int(c.ranks), C.GoString(c.run))
	} else {
		n, err = weights.NewReceiver(cfg, list, data)
	}
	if err != nil {
		return outcome(e, err)
	}
	*id = C.serry_weights(handles.add(n))
	if *id == 0 {
		n.Close()
		err = errEngineHandles
	}
	return outcome(e, err)
}

//export goWeightsClose
func goWeightsClose(id C.serry_weights, e *C.serry_error) C.int {
	return withWeights(id, e, func(n weightsNode) error {
		handles.remove(uint64(id))
		n.Close()
		return nil
	})
}

//export goWeightsRebind
func goWeightsRebind(id C.serry_weights, slices C.weights_slices_in, count C.uint32_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(n weightsNode) error {
		_, data, err := slicesOf(slices, count)
		if err != nil {
			return err
		}
		return n.Rebind(data)
	})
}

//export goWeightsWrite
func goWeightsWrite(id C.serry_weights, slice C.uint32_t, data C.bytes_in, bytes C.uint64_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(p *weights.Publisher) error {
		return p.Write(int(slice), optional[byte]((*C.char)(data), int(min(bytes, 1<<46))))
	})
}

//export goWeightsPublish
func goWeightsPublish(id C.serry_weights, version C.uint64_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(p *weights.Publisher) error { return p.Publish(context.Background(), uint64(version)) })
}

// searching adds peers to the receiver behind a handle, and runs search on it. On success it stores the version that was found in *version.
func searching(id C.serry_weights, version *C.uint64_t, peers *C.char, e *C.serry_error, search func(*weights.Receiver) (uint64, error)) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		if err := given("serry_weights", "version", version); err != nil {
			return err
		}
		r.AddPeers(addresses(peers))
		number, err := search(r)
		if err == nil {
			*version = C.uint64_t(number)
		}
		return err
	})
}

//export goWeightsFetch
func goWeightsFetch(id C.serry_weights, version *C.uint64_t, peers C.text_in, timeout C.int64_t, e *C.serry_error) C.int {
	return searching(id, version, peers, e, func(r *weights.Receiver) (uint64, error) {
		return r.Fetch(context.Background(), uint64(*version), timeoutOr(timeout, weightsTimeout))
	})
}

//export goWeightsFind
func goWeightsFind(id C.serry_weights, version *C.uint64_t, peers C.text_in, timeout C.int64_t, e *C.serry_error) C.int {
	return searching(id, version, peers, e, func(r *weights.Receiver) (uint64, error) {
		return bounded(timeoutOr(timeout, weightsTimeout), func(ctx context.Context) (uint64, error) { return r.Find(ctx, uint64(*version)) })
	})
}

//export goWeightsSelect
func goWeightsSelect(id C.serry_weights, slices C.weights_slices_in, count C.uint32_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		list, _, err := slicesOf(slices, count)
		if err != nil {
			return err
		}
		return r.Select(list)
	})
}

//export goWeightsDiscard
func goWeightsDiscard(id C.serry_weights, e *C.serry_error) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		r.Discard()
		return nil
	})
}

//export goWeightsWait
func goWeightsWait(id C.serry_weights, timeout C.int64_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(n weightsNode) error {
		_, err := bounded(timeoutOr(timeout, weightsTimeout), func(ctx context.Context) (any, error) { return nil, n.Wait(ctx) })
		return err
	})
}

//export goWeightsPoll
func goWeightsPoll(id C.serry_weights, status *C.serry_weights_status, e *C.serry_error) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		s := r.Status()
		write(status, &C.serry_weights_status{
			fetching: flag(s.Fetching), current: C.uint64_t(s.Current), staged: C.uint64_t(s.Staged), vote: C.uint64_t(s.Vote),
			done_bytes: C.uint64_t(s.Done), total_bytes: C.uint64_t(s.Total), received_bytes: C.uint64_t(s.Received),
		})
		return first(given("serry_weights_poll", "status", status), sized(status))
	})
}

//export goWeightsSwitch
func goWeightsSwitch(id C.serry_weights, vote C.uint64_t, votes C.words_in, count C.uint32_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		if count > 0 && votes == nil {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_weights_switch: votes is NULL")
		}
		return r.Switch(uint64(vote), array[uint64](votes, int(count)))
	})
}

//export goWeightsRead
func goWeightsRead(id C.serry_weights, slice C.uint32_t, data unsafe.Pointer, bytes C.uint64_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		return r.Read(int(slice), optional[byte]((*C.char)(data), int(min(bytes, 1<<46))))
	})
}

//export goWeightsDescribe
func goWeightsDescribe(id C.serry_weights, text *C.char, bytes *C.uint64_t, e *C.serry_error) C.int {
	return withWeights(id, e, func(r *weights.Receiver) error {
		if err := given("serry_weights_describe", "bytes", bytes); err != nil {
			return err
		}
		list := []map[string]any{}
		for _, s := range r.Slices() {
			shape, start, extent := []int{}, []int{}, []int{}
			for d, n := range s.Shape {
				shape, start, extent = append(shape, n), append(start, s.Box.Lo[d]), append(extent, s.Box.Hi[d]-s.Box.Lo[d])
			}
			list = append(list, map[string]any{"name": s.Name, "type": s.Type, "shape": shape, "start": start, "extent": extent})
		}
		b, err := json.Marshal(map[string]any{"peers": append([]string{}, r.Peers()...), "run": r.Run(), "slices": list})
		copy(optional[byte](text, int(min(*bytes, C.uint64_t(len(b))))), b)
		*bytes = C.uint64_t(len(b))
		return err
	})
}
