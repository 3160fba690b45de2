//go:build linux && cgo

package main

// #include "calls.h"
import "C"

//export goEPReplayDispatch
func goEPReplayDispatch(handle C.serry_ep, batch C.ep_batch_in, id *C.serry_ep_step, result *C.serry_result, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	if id != nil {
		*id = 0
	}
	return withLayer(handle, e, func(l *layer) error {
		if err := sized(result); err != nil {
			return err
		}
		s, err := l.dispatch(batch, id, true)
		if err != nil {
			return err
		}
		active, epoch, err := s.receive()
		if err != nil {
			return err
		}
		write(result, &C.serry_result{peer: -1, epoch: C.uint64_t(epoch), active: bits(active)})
		return s.h.Err()
	})
}

//export goEPReplayCombine
func goEPReplayCombine(id C.serry_ep_step, combine *C.serry_ep_replayed_combine, result *C.serry_result, e *C.serry_error) C.int {
	return withStep(id, e, func(s *step) error {
		c, err := read(combine)
		if err = first(err, given("serry_ep_replay_combine", "combine", combine)); err != nil {
			return err
		}
		combine.started = 0
		if c.options != nil {
			if err := s.prepareCombine(c.options); err != nil {
				return err
			}
		}
		started, err := s.combine(c.y, c.weights, c.experts)
		if !started {
			copy(optional[int32](c.dispatched, len(s.h.Experts())), s.h.Experts())
			return err
		}
		combine.started = 1
		if err := s.result(c.output, result); err != nil {
			return err
		}
		handles.remove(uint64(id))
		s.release()
		return nil
	})
}
