//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"errors"
	"sync"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// portKey opens the internal methods of a group.
var portKey epport.Key

// mirror is an array in the program's memory that flags the active ranks. It changes only with the outcomes of the program's own calls, so
// all survivors see the same ranks in it after the same collective. mu guards the array and the epochs.
type mirror struct {
	mu     sync.Mutex
	ranks  []int32
	agreed uint64 // the newest epoch that a call has returned on all survivors
	shown  uint64 // the epoch that ranks shows; after a failed message it may be newer than agreed
}

// reflect updates the mirror after a call that has the same outcome on all survivors. epoch is the epoch of the call's result, or 0 if it
// has none.
func (g *group) reflect(epoch uint64, err error) {
	m := g.mirror.Load()
	if m == nil {
		return
	}
	if err != nil {
		epoch = lossEpoch(err)
	}
	if epoch == 0 {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.agreed = max(m.agreed, epoch, g.Internal(portKey).GrownAt())
	m.show(g, m.agreed)
}

// reflectLocal makes the mirror show an epoch that other ranks may not know yet, until the next call of reflect. With epoch 0 it only
// catches up with the latest join.
func (g *group) reflectLocal(epoch uint64) {
	if m := g.mirror.Load(); m != nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.show(g, max(m.shown, epoch, g.Internal(portKey).GrownAt()))
	}
}

func (m *mirror) show(g *group, epoch uint64) {
	if m.shown == epoch {
		return
	}
	m.shown = epoch
	active := g.ranks(g.Internal(portKey).WorldAt(epoch))
	for i := range m.ranks {
		m.ranks[i] = int32(flag(active.Has(i)))
	}
}

// lossEpoch returns the epoch of the loss that err reports, or 0.
func lossEpoch(err error) uint64 {
	if e, ok := errors.AsType[*ep.RankLost](err); ok {
		return e.Epoch
	}
	if e, ok := errors.AsType[*pg.RankLost](err); ok {
		return e.Epoch
	}
	if e, ok := errors.AsType[*collectives.ErrSourceLost](err); ok {
		return e.Epoch
	}
	return 0
}

//export goMirror
func goMirror(id C.serry_group, ranks *C.int32_t, count C.uint32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	if ranks == nil {
		g.mirror.Store(nil)
		return C.SERRY_OK
	}
	g.mirror.Store(&mirror{ranks: array[int32](ranks, int(count))})
	_, epoch := g.Active()
	g.reflectLocal(epoch)
	return C.SERRY_OK
}
