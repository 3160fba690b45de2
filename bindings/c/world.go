//go:build linux && cgo

package main

// #include "calls.h"
// #include "guest.h"
import "C"

import (
	"context"
	"encoding/json"
	"os"
	"os/signal"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/version"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// world is this process's membership in a pg.World, with the groups for which C has handles. mu guards the fields below it.
type world struct {
	*pg.World
	all *group

	mu     sync.Mutex
	groups []*group // the groups that have handles; the first is the field all
	over   bool
	came   pg.Set // the ranks that joined at the last Boundary that this rank passed
}

// registry lists the worlds of this process, so that a panic can abort them all. It is safe for concurrent use.
type registry struct {
	mu  sync.Mutex
	all []*world
}

var worlds registry

func (r *registry) list() []*world {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.all)
}

func (r *registry) add(w *world) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = append(r.all, w)
}

func (r *registry) remove(w *world) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = slices.DeleteFunc(r.all, func(x *world) bool { return x == w })
}

// The default timeouts of calls that have no group timeout to fall back on. They apply if the program passes 0.
const (
	joinTimeout  = 10 * time.Minute
	leaveTimeout = time.Minute
	eventTimeout = time.Minute
)

func timeoutOr(t C.int64_t, other time.Duration) time.Duration {
	if t <= 0 {
		return other
	}
	return time.Duration(t)
}

// configOf returns the configuration for pg.Join. Values in c override those from the environment.
func configOf(ctx context.Context, c *C.serry_config) (cfg pg.Config, err error) {
	var st C.serry_store
	if st, err = read(c.store); err != nil {
		return cfg, err
	}
	if c.store == nil && c.peers == nil {
		cfg, err = pg.FromEnv(ctx)
		if c.ranks != 0 {
			cfg.Rank, cfg.Size = int(c.rank), int(c.ranks)
		}
	} else {
		cfg, err = pg.Settings(int(c.rank))
		cfg.Size = int(c.ranks)
		if c.peers != nil && err == nil {
			cfg.Peers, err = invitations(C.GoString(c.peers))
		}
		if c.store != nil && err == nil {
			cfg.Store, err = newStore(&st)
		}
	}
	if err != nil {
		return cfg, err
	}
	cfg.Capacity = int(c.capacity)
	cfg.Rejoin = cfg.Rejoin || c.rejoin != 0
	if c.name != nil {
		cfg.Name = C.GoString(c.name)
	}
	if c.via != nil {
		cfg.Via = C.GoString(c.via)
	}
	if c.keep != nil {
		if cfg.Keep, err = rendezvous.Keeper(C.GoString(c.keep)); err != nil {
			return cfg, err
		}
	}
	if c.engine != 0 {
		owner, ok := get[endpointOwner](uint64(c.engine))
		if !ok {
			return cfg, errEngine
		}
		cfg.Endpoint = owner.Endpoint()
	}
	if c.arena_bytes != 0 {
		cfg.ArenaBytes = int64(c.arena_bytes)
	}
	env := cfg.Options
	cfg.Options, err = optionsOf(c.mode, c.timeout, c.slot_bytes, c.manual_resume, c.pairs)
	cfg.Options.Depth, cfg.Options.Plan, cfg.Options.AnyOrder = env.Depth, env.Plan, env.AnyOrder
	cfg.Options.KeepMessages = c.keep_messages != 0
	return cfg, err
}

// optionsOf converts the options of a group. SERRY_DEFAULT_MODE becomes the zero value of pg's mode, which is Continue.
func optionsOf(mode C.uint32_t, timeout C.int64_t, slot C.uint64_t, manual, pairs C.uint32_t) (o pg.Options, err error) {
	switch mode {
	case C.SERRY_DEFAULT_MODE, C.SERRY_CONTINUE:
	case C.SERRY_RAISE:
		o.Mode = pg.Raise
	default:
		return o, refuse(C.SERRY_ERR_ARGUMENT, "mode is %d: want SERRY_CONTINUE (%d) or SERRY_RAISE (%d)", mode, C.SERRY_CONTINUE, C.SERRY_RAISE)
	}
	o.Timeout, o.SlotBytes, o.ManualResume, o.Pairs = time.Duration(timeout), int(slot), manual != 0, pairs != 0
	return o, nil
}

// environment returns a copy of the program's current environment variables, as C sees them.
func environment() (all []string) {
	for p := C.environment(); p != nil && *p != nil; p = (**C.char)(unsafe.Add(unsafe.Pointer(p), unsafe.Sizeof(*p))) {
		all = append(all, C.GoString(*p))
	}
	return all
}

// settle sets up the handling of SIGPIPE, once, before the first world or engine. A write by the library to a closed pipe then does not
// kill the program. Under `serry run`, which reads the program's output, the program's own writes do not kill it either.
var settle = sync.OnceFunc(func() {
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	if piped, _ := knob.Piped.Get(); piped {
		C.outlive_output()
	}
})

//export goJoin
func goJoin(config C.config_in, timeout C.int64_t, id *C.serry_group, joined *C.serry_joined, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	c, err := read(config)
	if err = first(err, sized(joined), given("serry_join", "config", config), given("serry_join", "world", id)); err != nil {
		return fail(e, err, nil, 0)
	}
	*id = 0
	if b := broken.Load(); b != nil {
		return fail(e, b, nil, 0)
	}
	knob.From(environment())
	settle()
	interruptible, cancel := context.WithCancel(context.Background())
	defer cancel()
	deadline := time.Now().Add(timeoutOr(timeout, joinTimeout))
	ctx, stop := context.WithDeadline(interruptible, deadline)
	defer stop()
	load := &loader{f: c.load_experts, arg: uintptr(c.load_arg), joining: make(chan func())}
	x, err := serving(cancel, load.joining, func() (*pg.World, error) {
		cfg, err := configOf(ctx, &c)
		if err != nil {
			return nil, err
		}
		if c.store == nil && cfg.Store != nil && !cfg.Hosts {
			defer func() { _ = cfg.Store.Close() }()
		}
		if load.f == nil {
			return pg.Join(ctx, cfg)
		}
		cfg.LoadExperts = load.load
		return pg.Join(postponable{interruptible, deadline}, cfg)
	})
	load.joining = nil
	if err != nil {
		return fail(e, err, nil, 0)
	}
	w := &world{World: x}
	w.all = w.enlist(x.Group)
	if w.all == nil {
		_ = x.Close()
		return fail(e, errHandles, nil, 0)
	}
	worlds.add(w)
	if b := broken.Load(); b != nil { // a panic during the join could not abort this world yet
		w.Abort(b.Error())
	}
	*id = w.all.id
	j := x.Joined()
	write(joined, &C.serry_joined{
		replacement: flag(j.Replacement), boundary: C.uint64_t(j.Boundary), epoch: C.uint64_t(j.Epoch), attach_bytes: C.uint64_t(len(j.Attach)),
	})
	return C.SERRY_OK
}

func flag(b bool) C.uint32_t {
	if b {
		return 1
	}
	return 0
}

// asking runs f on another goroutine, and meanwhile polls the program's interrupt callback on this thread. On an interrupt it calls cancel,
// and still waits for f. It is for functions whose waits do not poll their context's Err.
func asking[T any](cancel func(), f func() (T, error)) (T, error) {
	return serving(cancel, nil, f)
}

// serving is like asking, and also runs on this thread the functions that arrive on calls.
func serving[T any](cancel func(), calls <-chan func(), f func() (T, error)) (T, error) {
	var x T
	var err error
	done := make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(done)
		defer bug.Returned(&err)
		x, err = f()
	}()
	p := &patience{}
	t := time.NewTicker(askEvery)
	defer t.Stop()
	for {
		select {
		case <-done:
			if err != nil && p.err != nil {
				err = p.err
			}
			return x, err
		case call := <-calls:
			call()
		case <-t.C:
			if p.err == nil && p.Err() != nil {
				cancel()
			}
		}
	}
}

// enlist returns the wrapper of g, and creates it with a handle on the first call. It returns nil if the world has ended or the handle
// table is full.
func (w *world) enlist(g *pg.Group) *group {
	w.mu.Lock()
	defer w.mu.Unlock()
	if i := slices.IndexFunc(w.groups, func(x *group) bool { return x.Group == g }); i >= 0 {
		return w.groups[i]
	}
	x := &group{Group: g, world: w}
	if w.over {
		return nil
	}
	x.id = C.serry_group(handles.add(x))
	if x.id == 0 {
		return nil
	}
	w.groups = append(w.groups, x)
	return x
}

// forget invalidates the handle of a group. If g is the whole world, it invalidates the handles of all groups.
func (w *world) forget(g *group) {
	w.mu.Lock()
	defer w.mu.Unlock()
	over := []*group{g}
	if g == w.all {
		over, w.over = w.groups, true
		worlds.remove(w)
	}
	for _, x := range over {
		handles.remove(uint64(x.id))
	}
	w.groups = slices.DeleteFunc(w.groups, func(x *group) bool { return w.over || x == g })
}

// worldOf returns the world behind a handle from serry_join. It refuses the handle of a subgroup.
func worldOf(id C.serry_group) (*world, error) {
	g, err := groupOf(id)
	if err != nil {
		return nil, err
	}
	if g != g.world.all {
		return nil, refuse(C.SERRY_ERR_ARGUMENT, "this call needs the world's handle, from serry_join, not that of a subgroup")
	}
	return g.world, nil
}

//export goAttached
func goAttached(id C.serry_group, to unsafe.Pointer, capacity C.size_t) C.size_t {
	w, err := worldOf(id)
	if err != nil {
		return 0
	}
	b := w.Joined().Attach
	if n := min(capacity, C.size_t(len(b))); to != nil && n > 0 {
		copy(unsafe.Slice((*byte)(to), int(n)), b)
	}
	return C.size_t(len(b))
}

// text copies s and a terminating NUL to a C buffer, if all of it fits. It returns the size that is needed, whether or not it has copied.
func text(to *C.char, capacity C.size_t, s string) C.size_t {
	n := C.size_t(len(s) + 1)
	if to != nil && n <= capacity {
		put(unsafe.Slice(to, int(n)), s)
	}
	return n
}

//export goInvite
func goInvite(id C.serry_group, to *C.char, capacity C.size_t, e *C.serry_error) (n C.size_t) {
	var code C.int
	defer caught(&code, e)
	w, err := worldOf(id)
	if err != nil {
		fail(e, err, nil, 0)
		return 0
	}
	return text(to, capacity, w.Invite())
}

// The time after which serry_status counts a rank as stuck, and how long it waits for other hosts. `serry status` uses the same values.
const (
	stuckAfter  = time.Second
	statusLimit = 2 * time.Second
)

//export goStatus
func goStatus(id C.serry_group, to *C.char, capacity C.size_t, e *C.serry_error) (n C.size_t) {
	var code C.int
	defer caught(&code, e)
	w, err := worldOf(id)
	if err == nil {
		var from probe.Source
		if from, err = pg.Invited(w.Invite()); err == nil {
			var picture *status.World
			if picture, err = probe.Look(context.Background(), from, stuckAfter, statusLimit); err == nil {
				var b []byte
				if b, err = json.Marshal([]*status.World{picture}); err == nil {
					return text(to, capacity, string(b))
				}
			}
		}
	}
	fail(e, err, nil, 0)
	return 0
}

//export goWaiting
func goWaiting(id C.serry_group, ranks *C.uint64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err = first(err, given("serry_waiting", "ranks", ranks)); err != nil {
		return fail(e, err, nil, 0)
	}
	s := w.Newcomers()
	copy(array[uint64](ranks, len(s)), s[:])
	return C.SERRY_OK
}

//export goBoundary
func goBoundary(id C.serry_group, attach C.attach_call, arg unsafe.Pointer, timeout C.int64_t, count *C.uint64_t, joined *C.uint32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	ctx := within(timeoutOr(timeout, joinTimeout))
	defer ctx.stop()
	var f func() []byte
	if attach != nil {
		f = func() []byte {
			var v C.given
			C.call_attach(attach, arg, &v)
			if v.some == 0 {
				ctx.err = errNothing
			}
			return value(&v)
		}
	}
	p, err := w.Boundary(ctx, f)
	if len(p.Joined) > 0 {
		w.all.reflect(w.all.Internal(portKey).GrownAt(), err)
	}
	if err != nil {
		return fail(e, err, w.all, 0)
	}
	w.mu.Lock()
	w.came = setOf(p.Joined)
	w.mu.Unlock()
	if count != nil {
		*count = C.uint64_t(p.Count)
	}
	if joined != nil {
		*joined = C.uint32_t(len(p.Joined))
	}
	return C.SERRY_OK
}

//export goAdmit
func goAdmit(id C.serry_group, ranks *C.uint64_t, timeout C.int64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err == nil {
		err = given("serry_admit", "ranks", ranks)
	}
	if err != nil {
		return fail(e, err, nil, 0)
	}
	ctx := within(timeoutOr(timeout, joinTimeout))
	defer ctx.stop()
	mask := (*pg.Set)(unsafe.Pointer(ranks))
	there, err := w.Admit(ctx, *mask)
	w.all.reflectLocal(0)
	if err != nil {
		return fail(e, err, w.all, 0)
	}
	*mask = there
	return C.SERRY_OK
}

//export goLeave
func goLeave(id C.serry_group, timeout C.int64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err != nil {
		return fail(e, err, nil, 0)
	}
	ctx := within(timeoutOr(timeout, leaveTimeout))
	defer ctx.stop()
	if err := w.Leave(ctx); err != nil {
		return fail(e, err, w.all, 0)
	}
	w.forget(w.all)
	return C.SERRY_OK
}

//export goNextEvent
func goNextEvent(id C.serry_group, timeout C.int64_t, event *C.serry_event, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	w, err := worldOf(id)
	if err = first(err, given("serry_next_event", "event", event), sized(event)); err != nil {
		return fail(e, err, nil, 0)
	}
	ctx := within(timeoutOr(timeout, eventTimeout))
	defer ctx.stop()
	x, err := next(ctx, w.Events())
	if err != nil {
		return fail(e, err, w.all, 0)
	}
	v := C.serry_event{
		over: flag(x.Over), epoch: C.uint64_t(x.Epoch), time: C.int64_t(x.At.UnixNano()),
		active: bits(x.Active), lost: bits(setOf(x.Lost)), joined: bits(setOf(x.Joined)),
	}
	put(v.why[:], x.Why)
	write(event, &v)
	return C.SERRY_OK
}

// next waits for an event. It returns an event that is already queued even if ctx has ended.
func next(ctx *patience, events <-chan pg.Event) (pg.Event, error) {
	ask := time.NewTicker(askEvery)
	defer ask.Stop()
	for {
		err := ctx.Err()
		select {
		case x := <-events:
			return x, nil
		default:
		}
		if err != nil {
			return pg.Event{}, err
		}
		select {
		case x := <-events:
			return x, nil
		case <-ctx.Done():
		case <-ask.C:
		}
	}
}

var versionText = C.CString(version.Number)

//export goVersion
func goVersion() *C.char { return versionText }
