//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"runtime/cgo"
	"time"

	"github.com/serry-project/serry/internal/base/epport"
)

//export goServing
func goServing(id C.serry_group, verb C.uint32_t, value *C.int64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	if verb == C.SERRY_SERVING_END_LOAD { // also after the group has been closed
		if load := cgo.Handle(*value); load != 0 {
			load.Value().(func())()
			load.Delete()
		}
		return C.SERRY_OK
	}
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	switch port := g.world.Internal(epport.Key{}); verb {
	case C.SERRY_SERVING_BEGIN_LOAD:
		*value = C.int64_t(cgo.NewHandle(port.Loading(time.Duration(*value))))
	case C.SERRY_SERVING_COUNT_OUTAGE:
		port.CountOutage(int(*value))
	case C.SERRY_SERVING_ADMIT_IF_QUIET:
		port.AdmitOnlyIfQuiet(*value != 0)
	case C.SERRY_SERVING_MIN_RANKS:
		*value = C.int64_t(port.MinRanks())
	case C.SERRY_SERVING_RING:
		port.Ring()
	case C.SERRY_SERVING_SLEEP:
		select {
		case <-port.Bell():
		case <-time.After(time.Duration(*value)):
		}
	}
	return C.SERRY_OK
}

//export goElasticPlanned
func goElasticPlanned(id C.serry_elastic, layer C.uint32_t, planned *C.int32_t, e *C.serry_error) C.int {
	return withRepairer(id, e, func(r *repairer) error {
		if err := r.checkLayer(layer); err != nil {
			return err
		}
		for _, expert := range r.manager.Planned(epport.Key{}, int(layer)) {
			array[int32](planned, r.experts)[expert] = 1
		}
		return nil
	})
}
