package rma

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/transport/rails"
)

// maxChecksumFailures is how often a slice may arrive damaged before its work fails.
const maxChecksumFailures = 8

// Remote implements device.Remote. It schedules the work of its queues over the lanes of a pool.
type Remote struct {
	route   Route
	options Options
	relay   Relay  // may be nil
	onStall func() // may be nil

	id       uint64      // nonzero; identifies this initiator's offered memory at the target
	mappings mappings    // mappings of the target's host memory
	imports  peerImports // mappings of the target's GPU memory

	silence silence
	clock   targetClock

	mu      sync.Mutex
	pool    pool
	fences  fences
	places  placements
	waiting []*work   // the works with bytes that are not cut into slices yet, served round-robin
	turn    int       // the index in waiting of the next work to serve
	repeat  sliceList // slices to send again, such as those of a broken lane or with a wrong checksum
	err     error     // why it is closed
	stats   Stats
	sharing map[leased]bool

	spareSlices sliceList
	spareWorks  []*work
}

// NewRemote returns a Remote that connects when it is first used.
func NewRemote(route Route, o Options) *Remote {
	r := &Remote{route: route, options: o.withDefaults(), id: fork.Rand.Uint64() | 1, sharing: map[leased]bool{}}
	r.pool.init(r)
	return r
}

// OnStall makes the Remote call f whenever a path has made no progress for too long. f must not block. OnStall must be called before the
// Remote is used.
func (r *Remote) OnStall(f func()) { r.onStall = f }

// now is replaced in tests that run on a virtual clock.
var now = func() time.Duration { return time.Duration(host.Nanotime()) }

// NewQueue implements device.Remote.
func (r *Remote) NewQueue() device.Queue { return &queue{remote: r} }

// Close implements device.Remote. No wake function is called after it has returned.
func (r *Remote) Close() error {
	r.mu.Lock()
	if r.err == nil {
		r.err = fmt.Errorf("connection to %s: %w", r.route.Peer, device.ErrClosed)
		r.pool.close()
		r.failWaiting(r.err)
		r.fences.changed()
	}
	r.mu.Unlock()
	r.pool.goroutines.Wait()
	return nil
}

// post adds a new work. If the work is one small slice that an idle lane can take, post returns that lane, and the caller sends the slice
// inline.
func (r *Remote) post(q *queue, id uint64, requests []device.Request, err error) *lane {
	preferred := anyRail
	if set := r.options.Rails; set != nil && len(requests) > 0 {
		preferred = set.Preferred(requests[0].Local, len(q.gpus) > 0 && q.gpus[0] != nil)
	}
	bytes := 0
	for i := range requests {
		bytes += len(requests[i].Local)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	var w *work
	if n := len(r.spareWorks); n > 0 {
		w, r.spareWorks = r.spareWorks[n-1], r.spareWorks[:n-1]
	} else {
		w = new(work)
	}
	*w, q.gpus = work{queue: q, epoch: q.epoch, id: id, requests: requests, gpus: q.gpus, index: len(q.works), preferred: preferred, flows: q.flows, err: err}, w.gpus
	w.deadline = q.deadline
	q.works = append(q.works, w)
	if w.err == nil {
		w.err = r.err
	}
	if w.err != nil || w.exhausted() {
		r.settle(w)
		return nil
	}
	w.waiting, r.pool.wanted = true, r.pool.wanted|preferred
	r.waiting, w.bytes = append(r.waiting, w), bytes
	if r.pool.pending == 0 {
		r.silence.end(now())
	}
	r.pool.addPending(bytes)
	small := bytes <= inlineBytes && len(requests) <= maxEntries && len(w.gpus) == 0
	if small && len(r.waiting) == 1 && r.repeat.head == nil && r.fences.none() {
		if l := r.pool.idle(r.choose(w, w.next)); l != nil {
			s := r.nextSlice(l, inlineBytes)
			r.assign(l, s)
			if !w.waiting {
				s.inline = true
				return l
			}
			signal(l.requests)
		}
	}
	r.dispatch()
	return nil
}

// choose returns the paths for the bytes of a work from a position on.
func (r *Remote) choose(w *work, from position) choice {
	return r.towards(r.pool.choose(w.preferred), w, from)
}

// towards narrows a choice of rails to those that lead to the ports on which the target has pinned the bytes of w at from.
func (r *Remote) towards(c choice, w *work, from position) choice {
	if c.kind != rail {
		return c
	}
	at, _ := r.places.at(w, from)
	return r.pool.towards(c, w.preferred, at)
}

func (r *Remote) hasWork() bool { return len(r.waiting) > 0 || r.repeat.head != nil }

// dispatch gives slices to lanes that have room, and asks for more lanes if work is left.
func (r *Remote) dispatch() {
	for r.hasWork() {
		l := r.nextLane()
		if l == nil {
			break
		}
		r.sendFences(l)
		r.assign(l, r.nextSlice(l, l.pacer.sliceBytes()))
		signal(l.requests)
	}
	if r.fences.awaited > 0 && !r.fences.none() {
		for _, l := range r.pool.lanes {
			r.sendFences(l)
			signal(l.requests)
		}
	}
	r.pool.grow(r.hasWork() || len(r.pool.lanes) == 0 && r.fences.awaited > 0)
}

// maxSkipped limits how many waiting works nextLane skips because their rails are full.
const maxSkipped = 16

// nextLane returns the lane for the next slice, or nil if no suitable lane has room. If a work's rails are full while others are not, it
// moves on to the next work.
func (r *Remote) nextLane() *lane {
	if s := r.repeat.head; s != nil {
		if s.gpu != nil && !s.noPeer && r.pool.usesPeer() {
			return r.pool.peerLane()
		}
		if s.barred && s.gpu.CanRDMA() && r.pool.usesRailsWithinHost() {
			return r.pool.laneFor(r.towards(r.pool.chooseRails(s.work.preferred), s.work, s.start), s.work)
		}
		return r.pool.laneFor(r.choose(s.work, s.start), s.work)
	}
	var full uint64
	for range min(len(r.waiting), maxSkipped) {
		r.turn %= len(r.waiting)
		if w := r.waiting[r.turn]; w.nextGPU() != nil && r.pool.usesPeer() {
			if l := r.pool.peerLane(); l != nil {
				return l
			}
		} else if w.preferred&^full != 0 {
			c := r.choose(w, w.next)
			if l := r.pool.laneFor(c, w); l != nil {
				return l
			}
			if c.ports == anyRail {
				full |= w.preferred
			}
		}
		if r.pool.wanted&^full == 0 {
			break
		}
		r.turn++
	}
	return nil
}

// sendFences puts the fences that are not confirmed yet in front of a lane's next slice.
func (r *Remote) sendFences(l *lane) {
	for i := range r.fences.open {
		if f := &r.fences.open[i]; !slices.Contains(f.sentOn, l) {
			f.sentOn = append(f.sentOn, l)
			s := r.newSlice()
			*s = slice{fence: f.lane}
			r.assign(l, s)
		}
	}
}

func (r *Remote) newSlice() *slice {
	if s := r.spareSlices.pop(); s != nil {
		return s
	}
	return new(slice)
}

// nextSlice returns a slice to repeat on a lane, or cuts one from the work whose turn it is.
func (r *Remote) nextSlice(l *lane, limit int) *slice {
	if r.repeat.head != nil {
		return r.nextRepeat(l, limit)
	}
	r.turn %= len(r.waiting)
	w, s := r.waiting[r.turn], r.newSlice()
	var layout rails.Layout
	if l.path.kind == rail {
		limit, layout = r.places.span(w, w.next, limit)
	} else if l.longPulls {
		limit = max(limit, w.longPull())
	}
	w.cut(s, limit)
	if l.path.kind == rail {
		s.layout = layout
		r.places.noteCut(s, l.path.port)
	}
	if w.exhausted() {
		r.stopCutting(w)
	} else {
		r.turn++
	}
	return s
}

// nextRepeat returns the first slice to repeat. It splits off and returns only a prefix if the slice is too large for this kind of lane, or
// if its later bytes belong on other ports.
func (r *Remote) nextRepeat(l *lane, limit int) *slice {
	s := r.repeat.head
	foreign := s.bytes > max(limit, maxSliceBytes) || s.parts > maxEntries
	if !foreign {
		limit = s.bytes
	}
	var layout rails.Layout
	if l.path.kind == rail {
		limit, layout = r.places.span(s.work, s.start, min(limit, s.bytes))
	}
	if foreign || limit < s.bytes {
		front := r.newSlice()
		s.split(front, limit)
		s.work.slices++
		s = front
	} else {
		r.repeat.pop()
	}
	s.inline, s.direct, s.batched, s.layout = false, false, false, layout
	return s
}

func (r *Remote) stopCutting(w *work) {
	if w.waiting {
		w.waiting = false
		i := slices.Index(r.waiting, w)
		r.waiting = slices.Delete(r.waiting, i, i+1)
	}
}

func (r *Remote) assign(l *lane, s *slice) {
	s.since = now()
	if l.held == 0 {
		l.lastProgress = s.since
	}
	l.held += s.cost()
	l.unsent.push(s)
	if s.work != nil {
		r.pool.noteUse(l.path, s)
	}
	r.pool.watch()
}

// nextUnsent returns the slice that a lane should send next, with the queue and epoch that guard its memory.
func (r *Remote) nextUnsent(l *lane) (s *slice, q *queue, epoch uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s = l.unsent.head
	if s == nil || l.dead {
		return nil, nil, 0
	}
	if s.work == nil {
		return s, nil, 0
	}
	return s, s.work.queue, s.work.epoch
}

func (r *Remote) markSent(l *lane) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := l.unsent.pop()
	if l.pacer.rail { // restart the clock, so that the wait for a grant does not count against the rail's speed
		s.since = now()
	}
	l.sent.push(s)
	if l.dead && s.writes() {
		r.orphan(l, s)
	}
}

func (r *Remote) oldestSent(l *lane) *slice {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l.dead {
		return nil
	}
	return l.sent.head
}

// errMoved ends a slice whose regions the target serves through other ports. It is repeated there.
var errMoved = errors.New("the region is pinned on other ports")

// relocate records the layouts with which the target has answered a grant request, and reschedules the lane's next unsent slice by them.
func (r *Remote) relocate(l *lane, layouts []keyLayout) {
	r.mu.Lock()
	for _, k := range layouts {
		r.places.learn(k)
	}
	r.mu.Unlock()
	r.finish(l, &l.unsent, errMoved)
}

// finish ends the oldest slice of one of a lane's lists.
func (r *Remote) finish(l *lane, list *sliceList, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := list.pop()
	l.held, l.path.refusals = l.held-s.cost(), 0
	switch w := s.work; {
	case w == nil:
		r.fences.confirm(s.fence)
		r.spareSlices.push(s)
	case err == errChecksum && w.err == nil && r.err == nil && s.failures < maxChecksumFailures:
		s.failures++
		r.stats.ChecksumErrors++
		r.repeat.push(s)
	case (err == errNoPeerAccess || err == errMoved) && w.err == nil && r.err == nil:
		s.noPeer = s.noPeer || err == errNoPeerAccess
		r.repeat.push(s)
	case err == errNoPeerAccess || err == errMoved:
		r.fail(w, r.err)
		r.release(s)
	case err != nil || w.err != nil:
		r.fail(w, err)
		r.release(s)
	default:
		t := now()
		r.silence.completed(s.op, t)
		l.pacer.observe(s.bytes, s.since, t, s.batched)
		if l.path.kind == network {
			r.pool.measure(l.path, s, t)
		}
		r.pool.warned = r.pool.warned && l.path.kind != rail
		l.path.bytes[s.op] += uint64(s.bytes)
		r.release(s)
	}
	r.dispatch()
}

// fail records the error of a work, and stops scheduling it. The work completes once the lanes have finished its remaining slices.
func (r *Remote) fail(w *work, err error) {
	if w.err != nil {
		return
	}
	w.err = err
	r.stopCutting(w)
	all := r.repeat
	r.repeat = sliceList{}
	for s := all.pop(); s != nil; s = all.pop() {
		if s.work != w {
			r.repeat.push(s)
			continue
		}
		s.work = nil
		r.spareSlices.push(s)
		w.slices--
	}
}

// release frees a finished slice, and completes its work if it was the last.
func (r *Remote) release(s *slice) {
	w := s.work
	s.work = nil
	r.spareSlices.push(s)
	w.slices--
	r.settle(w)
}

// settle delivers the completion of a work if it has no slices and no unscheduled bytes left.
func (r *Remote) settle(w *work) {
	q := w.queue
	if w.slices > 0 || w.waiting || w.epoch != q.epoch {
		return
	}
	last := q.works[len(q.works)-1]
	q.works[w.index], last.index = last, w.index
	q.works = q.works[:len(q.works)-1]
	if w.err != nil && w.hasOrphanedWrite && !r.fences.none() {
		w.err = fmt.Errorf("%w; %w", w.err, device.ErrMayLand)
		q.unfenced = true
	}
	r.pool.addPending(-w.bytes)
	q.complete(w.id, w.err)
	*w = work{gpus: w.gpus[:0]}
	r.spareWorks = append(r.spareWorks, w)
}

// failWaiting fails all work that waits for a lane.
func (r *Remote) failWaiting(err error) {
	for len(r.waiting) > 0 {
		w := r.waiting[0]
		r.fail(w, err)
		r.settle(w)
	}
	for r.repeat.head != nil {
		w := r.repeat.head.work
		r.fail(w, err)
		r.settle(w)
	}
}

// failHeld fails the work whose slice a dead lane was about to send.
func (r *Remote) failHeld(l *lane, err error) {
	if s := l.unsent.head; s != nil && s.work != nil {
		r.fail(s.work, err)
	}
}

// broken kills a lane after an error on it.
func (r *Remote) broken(l *lane, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.kill(l, err)
}

// kill closes a lane. Once the lane's goroutines have stopped, retire reschedules its slices.
func (r *Remote) kill(l *lane, why error) {
	if l.dead {
		return
	}
	l.dead = true
	if l.permit != nil {
		l.permit.Withdraw()
	}
	l.carrier.close()
	close(l.ended)
	for s := l.sent.head; s != nil; s = s.next {
		if s.writes() {
			r.orphan(l, s)
		}
	}
	r.pool.remove(l, why)
}

// orphan records that write s may still be in flight on dead lane l, so that the lane must be fenced.
func (r *Remote) orphan(l *lane, s *slice) {
	if x, ok := l.carrier.(*railLane); ok && x.settled() {
		return
	}
	s.work.hasOrphanedWrite = true
	r.fences.add(l)
}

// retire takes back the slices of a dead lane, and repeats those whose work has not failed.
func (r *Remote) retire(l *lane) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l.permit != nil && !l.fenced {
		l.permit.Free()
	}
	for _, list := range []*sliceList{&l.sent, &l.unsent} {
		for s := list.pop(); s != nil; s = list.pop() {
			switch w := s.work; {
			case w == nil:
				r.spareSlices.push(s)
			case w.err != nil || r.err != nil:
				r.fail(w, r.err)
				r.release(s)
			default:
				r.stats.Retries++
				r.repeat.push(s)
			}
		}
	}
	r.dispatch()
}

// cancel drains a queue, whose guard the caller holds. It returns the lanes that must be fenced before its writes are known to have
// ended, and whether one of them lets the target read this process's memory.
func (r *Remote) cancel(q *queue) (unfenced []uint64, pulled bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range slices.Backward(r.pool.lanes) {
		for s := l.sent.head; s != nil && !l.dead; s = s.next {
			if (s.writes() || s.direct) && s.work.queue == q {
				r.kill(l, errDrained)
			}
		}
	}
	for _, w := range q.works {
		q.unfenced = q.unfenced || w.hasOrphanedWrite
		r.fail(w, errDrained)
		r.pool.addPending(-w.bytes)
	}
	if q.unfenced {
		unfenced, pulled = r.fences.list()
	}
	clear(q.works)
	clear(q.done)
	q.epoch++
	q.works, q.done, q.wake, q.unfenced = q.works[:0], q.done[:0], nil, false
	q.ready.Store(false)
	return unfenced, pulled
}

// awaitFences reports whether the target confirmed the end of the lanes before ctx was done.
func (r *Remote) awaitFences(ctx context.Context, lanes []uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.fences.awaited++
	defer func() { r.fences.awaited-- }()
	for slices.ContainsFunc(lanes, r.fences.has) {
		r.dispatch()
		if r.err != nil || ctx.Err() != nil || r.pool.lost(r.route.Peer) != nil {
			return false
		}
		change := r.fences.next()
		r.mu.Unlock()
		select {
		case <-change:
		case <-ctx.Done():
		}
		r.mu.Lock()
	}
	return true
}
