//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/pg"
)

// group is the object behind a serry_group handle.
type group struct {
	*pg.Group
	id     C.serry_group
	world  *world
	spare  atomic.Pointer[operation]
	mirror atomic.Pointer[mirror]
}

func groupOf(id C.serry_group) (*group, error) {
	if g, ok := get[*group](uint64(id)); ok {
		return g, nil
	}
	return nil, errGroup
}

// ranks converts a set of world ranks to ranks of the group.
func (g *group) ranks(s pg.Set) (r pg.Set) {
	if g == g.world.all {
		return s
	}
	for i, slot := range g.Slots() {
		if s.Has(slot) {
			r.Add(i)
		}
	}
	return r
}

// optionsIn returns the options for a new subgroup of g. It inherits KeepMessages from g, and also the mode and the timeout if c leaves
// them unset.
func (g *group) optionsIn(c *C.serry_group_config) (pg.Options, error) {
	o, err := optionsOf(c.mode, c.timeout, c.slot_bytes, c.manual_resume, c.pairs)
	if c.mode == C.SERRY_DEFAULT_MODE {
		o.Mode = g.Options().Mode
	}
	o.KeepMessages = g.Options().KeepMessages
	if c.timeout == 0 {
		o.Timeout = g.Options().Timeout
	}
	return o, err
}

//export goGroupNew
func goGroupNew(parent C.serry_group, ranks C.ranks_in, count C.uint32_t, config C.group_config_in, id *C.serry_group, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(parent)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	c, err := read(config)
	if err = first(err, given("serry_group_new", "ranks", ranks), given("serry_group_new", "group", id)); err != nil {
		return fail(e, err, g, 0)
	}
	*id = 0
	var slots []int
	all := g.Slots()
	if g.Group == g.world.Group && c.name != nil { // such a group may also have the ranks to which the world can grow
		all = all[:g.world.Capacity()]
	}
	for _, r := range array[int32](ranks, int(count)) {
		if r < 0 || int(r) >= len(all) {
			return fail(e, refuse(C.SERRY_ERR_ARGUMENT, "serry_group_new: rank %d: the parent has %d ranks", r, len(all)), g, 0)
		}
		slots = append(slots, all[r])
	}
	o, err := g.optionsIn(&c)
	if err != nil {
		return fail(e, err, g, 0)
	}
	var x *pg.Group
	if c.name == nil {
		x, err = g.Sub(&patience{}, slots, o)
	} else if name := C.GoString(c.name); c.existing == 0 || g.world.Given(name) {
		x, err = g.world.Named(&patience{}, name, slots, o)
	}
	g.reflect(0, err)
	if err != nil {
		return fail(e, err, g, 0)
	}
	if x == nil { // this rank is not a member of the group
		return C.SERRY_OK
	}
	n := g.world.enlist(x)
	if n == nil {
		x.Abort(errHandles.Error())
		return fail(e, errHandles, g, 0)
	}
	*id = n.id
	return C.SERRY_OK
}

//export goGroups
func goGroups(id C.serry_group, groups *C.serry_group, capacity C.uint32_t, count *C.uint32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err = first(err, given("serry_groups", "count", count)); err != nil {
		return fail(e, err, nil, 0)
	}
	all := w.Groups()
	*count = C.uint32_t(len(all))
	if groups == nil {
		return C.SERRY_OK
	}
	to := array[C.serry_group](groups, int(capacity))
	for i, x := range all[:min(len(all), len(to))] {
		g := w.enlist(x)
		if g == nil {
			return fail(e, errHandles, w.all, 0)
		}
		to[i] = g.id
	}
	return C.SERRY_OK
}

//export goClose
func goClose(id C.serry_group, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	if g == g.world.all {
		err = g.world.Close()
	} else {
		err = g.Close(&patience{})
	}
	g.world.forget(g)
	if err != nil {
		return fail(e, err, g, 0)
	}
	return C.SERRY_OK
}

// abortWait limits how long an abort waits for a peer that has stopped.
const abortWait = 2 * time.Second

// awaitPeers waits, for at most abortWait, until the other members have completed every operation that this rank has completed. It covers
// all groups that an abort of g ends. Without the wait, the abort could fail an operation on peers that has already succeeded on this rank.
func (g *group) awaitPeers() {
	groups, deadline := []*pg.Group{g.Group}, time.Now().Add(abortWait)
	if g == g.world.all {
		groups = g.world.Groups()
	}
	for _, x := range groups {
		for !x.Internal(portKey).Delivered() && time.Now().Before(deadline) {
			time.Sleep(200 * time.Microsecond)
		}
	}
}

//export goAbort
func goAbort(id C.serry_group, reason C.text_in, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	why := "no reason was given"
	if reason != nil {
		why = C.GoString(reason)
	}
	g.awaitPeers()
	g.Abort(why)
	return C.SERRY_OK
}

//export goGiveUp
func goGiveUp(id C.serry_group, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	g.Internal(portKey).GiveUp(errInterrupted)
	return C.SERRY_OK
}

//export goResume
func goResume(id C.serry_group, now *C.serry_result, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err = first(err, sized(now)); err != nil {
		return fail(e, err, nil, 0)
	}
	s, epoch, err := g.Resume(&patience{})
	if g.Options().Mode == pg.Raise {
		g.reflect(epoch, nil)
	} else {
		g.reflectLocal(epoch)
	}
	if err != nil {
		return fail(e, err, g, 0)
	}
	g.result(now, &pg.Result{Epoch: epoch, Active: s}, -1)
	return C.SERRY_OK
}

//export goDiscardMessages
func goDiscardMessages(id C.serry_group, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	g.DiscardMessages()
	return C.SERRY_OK
}

//export goGroupInfo
func goGroupInfo(id C.serry_group, info *C.serry_info, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err = first(err, given("serry_group_info", "info", info), sized(info)); err != nil {
		return fail(e, err, nil, 0)
	}
	o, capacity := g.Options(), g.Size()
	if g == g.world.all {
		capacity = g.world.Capacity()
	}
	s, epoch := g.Active()
	g.world.mu.Lock()
	came := g.world.came
	g.world.mu.Unlock()
	write(info, &C.serry_info{
		rank: C.int32_t(g.Rank()), ranks: C.int32_t(g.Size()), capacity: C.int32_t(capacity), incarnation: C.uint32_t(g.world.Incarnation()),
		mode: C.SERRY_CONTINUE + C.uint32_t(o.Mode), id: C.uint64_t(g.ID()), epoch: C.uint64_t(epoch), active: bits(g.ranks(s)),
		timeout: C.int64_t(o.Timeout), slot_bytes: C.uint64_t(o.SlotBytes), joined: bits(g.ranks(came)),
	})
	return C.SERRY_OK
}
