package probe

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/mesh"
)

// view is the newest view that any process has published, with what is known about each process. Hosts exchange it as JSON.
type view struct {
	Epoch    uint64                `json:"epoch"`
	Size     int                   `json:"size"`
	Capacity int                   `json:"capacity"`
	Change   string                `json:"change"`
	Members  []Member              `json:"members"`
	Gone     []Gone                `json:"gone,omitempty"` // from all processes, so some of these ranks may have been replaced since
	Ranks    map[nonce]status.Rank `json:"ranks"`
}

// nonce identifies a process. It is a key of a JSON object, so it has a text form.
type nonce [16]byte

// MarshalText implements encoding.TextMarshaler.
func (n nonce) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, n[:]), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (n *nonce) UnmarshalText(b []byte) error {
	if len(b) != 32 {
		return fmt.Errorf("a nonce of %d letters", len(b))
	}
	_, err := hex.Decode(n[:], b)
	return err
}

// merge adds what another host or process knows.
func (v *view) merge(o *view) {
	known := slices.Concat(v.Gone, o.Gone)
	if o.Epoch > v.Epoch {
		ranks := v.Ranks
		*v = *o
		v.Ranks = ranks
	}
	v.Gone = latest(known)
	if v.Ranks == nil {
		v.Ranks = map[nonce]status.Rank{}
	}
	for n, m := range o.Ranks {
		if _, ok := v.Ranks[n]; !ok {
			v.Ranks[n] = m
		}
	}
}

// latest keeps the newest and most detailed entry for each rank. Entries differ because a new member knows only that a rank is gone, and a
// member that took no part in the view change does not know why.
func latest(gs []Gone) []Gone {
	slices.SortStableFunc(gs, func(a, b Gone) int {
		return cmp.Or(cmp.Compare(a.Slot, b.Slot), cmp.Compare(b.Epoch, a.Epoch), cmp.Compare(b.Evictions, a.Evictions), cmp.Compare(len(b.Why), len(a.Why)))
	})
	return slices.CompactFunc(gs, func(a, b Gone) bool { return a.Slot == b.Slot })
}

// localView merges the status pages of the given processes, and those of the members whose segments they map, including dead ones.
func localView(living []*seen) *view {
	name, _ := os.Hostname()
	v := &view{Ranks: map[nonce]status.Rank{}}
	add := func(s *seen) {
		c := &s.Card
		v.merge(&view{Epoch: c.Epoch, Size: c.Size, Capacity: c.Capacity, Change: c.Change, Members: c.Members, Gone: c.Gone, Ranks: map[nonce]status.Rank{s.nonce: s.rank(name)}})
	}
	for _, s := range living {
		add(s)
	}
	gone := mappedByPeers(living, func(n [16]byte) bool {
		_, known := v.Ranks[n]
		return !known && slices.ContainsFunc(v.Members, func(m Member) bool { return m.Nonce == n })
	})
	defer closeAll(gone)
	for _, s := range gone {
		add(s)
	}
	return v
}

// Answer implements mesh.Config.Status. It reports on this process, and on all members whose segments it maps. A process that hangs or is
// stopped therefore need not answer itself.
func Answer(world [16]byte) []byte {
	b, err := json.Marshal(ownView(world))
	if err != nil {
		return nil
	}
	return b
}

// Source identifies the world to inspect, with its key. If Ask has members, they are queried over the network first. Otherwise the
// processes of this host are read first.
type Source struct {
	World, Key [16]byte
	Ask        []Member
}

// askNext is how long to wait for one process of a host before asking the next one too.
const askNext = 200 * time.Millisecond

// World collects a snapshot. A member that has not answered when ctx ends is reported as silent.
func World(ctx context.Context, from Source) (*status.World, error) {
	v := &view{Ranks: map[nonce]status.Rank{}}
	if len(from.Ask) == 0 {
		ss, _ := allProcesses(func(s *seen) bool { return s.World == from.World })
		v = localView(ss)
		closeAll(ss)
	}
	asked := map[uint64]error{} // for each host that was asked, why it did not answer, or nil
	// This host is asked too if some of its members could not be read: a live process can read the segments of dead peers in its own
	// memory. An answer may have a newer view, with more hosts to ask.
	for more := true; more; {
		more = false
		known := append(slices.Clone(from.Ask), v.Members...)
		hosts := map[uint64][]Member{}
		for _, m := range known {
			_, seen := v.Ranks[m.Nonce]
			if _, ok := asked[m.Host]; !ok && !seen {
				hosts[m.Host] = nil
			}
		}
		for _, m := range known {
			if ms, ok := hosts[m.Host]; ok && !slices.Contains(ms, m) {
				hosts[m.Host] = append(ms, m)
			}
		}
		type reply struct {
			host uint64
			v    *view
			err  error
		}
		replies := make(chan reply)
		for h, ms := range hosts {
			go func() {
				defer bug.Caught()
				v, err := ask(ctx, &from, ms)
				replies <- reply{h, v, err}
			}()
		}
		for range hosts {
			r := <-replies
			asked[r.host] = r.err
			if r.v != nil {
				v.merge(r.v)
				more = true
			}
		}
	}
	if len(v.Members) == 0 {
		if len(from.Ask) == 0 {
			return nil, fmt.Errorf("world %x has ended: no process on this host belongs to it", from.World[:4])
		}
		var errs []error
		for _, m := range from.Ask {
			errs = append(errs, asked[m.Host])
		}
		return nil, errors.Join(errs...)
	}
	return v.snapshot(from.World, asked), nil
}

// Look collects a snapshot of a world and judges it. A wait that is longer than after counts as stuck, and a host that does not answer
// within timeout as silent. The ranks are not read at the same instant, so one may seem to wait for a rank that has already arrived. If a
// wait has no culprit, Look therefore tries again.
func Look(ctx context.Context, from Source, after, timeout time.Duration) (w *status.World, err error) {
	for try := 0; try < 3; try++ {
		if try > 0 {
			time.Sleep(lookAgain)
		}
		c, cancel := context.WithTimeout(ctx, timeout)
		w, err = World(c, from)
		cancel()
		if err != nil {
			return nil, err
		}
		w.Judge(after)
		if !w.Stuck || len(w.Culprits) > 0 || len(w.NoQuorum) > 0 {
			break
		}
	}
	return w, nil
}

const lookAgain = 200 * time.Millisecond

// ask queries the processes of one host until one answers for all of them.
func ask(ctx context.Context, from *Source, ms []Member) (*view, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type reply struct {
		v   *view
		err error
	}
	replies := make(chan reply, len(ms))
	var last error
	next := time.NewTicker(askNext)
	defer next.Stop()
	for asked, came := 0, 0; came < len(ms); {
		if asked < len(ms) {
			m := ms[asked]
			asked++
			go func() {
				defer bug.Caught()
				v, err := askOne(ctx, from, &m)
				replies <- reply{v, err}
			}()
		}
		select {
		case r := <-replies:
			came++
			if r.err == nil {
				return r.v, nil
			}
			if last == nil || ctx.Err() == nil {
				last = r.err
			}
		case <-next.C:
		}
	}
	return nil, last
}

func askOne(ctx context.Context, from *Source, m *Member) (*view, error) {
	b, err := mesh.Ask(ctx, mesh.Question{World: from.World, Key: from.Key[:], Nonce: m.Nonce, TCP: m.TCP})
	if err != nil {
		return nil, err
	}
	v := &view{}
	if err := json.Unmarshal(b, v); err != nil {
		return nil, fmt.Errorf("the answer of %s cannot be read: use the same serry version as the ranks: %w", m.TCP, err)
	}
	return v, nil
}

// snapshot lists the members of the newest view, the lost ranks, and the processes that still run but are not members.
func (v *view) snapshot(world [16]byte, asked map[uint64]error) *status.World {
	w := &status.World{ID: hex.EncodeToString(world[:]), Epoch: v.Epoch, Size: v.Size, Capacity: v.Capacity, Change: v.Change}
	for _, m := range v.Members {
		w.Active = append(w.Active, m.Slot)
		r, ok := v.Ranks[m.Nonce]
		if !ok {
			r = status.Rank{Rank: m.Slot, Incarnation: m.Inc, Address: m.TCP, State: status.Silent, Why: "it does not answer"}
			if err := asked[m.Host]; err != nil {
				r.Why = err.Error()
			}
		}
		delete(v.Ranks, m.Nonce)
		w.Ranks = append(w.Ranks, r)
	}
	for _, r := range v.Ranks {
		if r.State == status.Dead {
			continue
		}
		if r.State != status.Out {
			r.Why = fmt.Sprintf("%s, and not a member in epoch %d", r.State, v.Epoch)
			r.State, r.Groups = status.Out, nil
		}
		w.Ranks = append(w.Ranks, r)
	}
	for _, g := range v.Gone {
		if !slices.Contains(w.Active, g.Slot) {
			v.lost(w, g)
		}
	}
	slices.SortFunc(w.Ranks, func(a, b status.Rank) int {
		return cmp.Or(cmp.Compare(a.Rank, b.Rank), cmp.Compare(a.Incarnation, b.Incarnation))
	})
	return w
}

// lost adds a rank that has no process in the view, with the reason. If an old process of it is still listed, that entry is marked instead.
func (v *view) lost(w *status.World, g Gone) {
	there, delayed := false, ""
	if g.Delay > 0 {
		delayed = fmt.Sprintf("; it was evicted %d times in a row, so its replacement is admitted no sooner than %v after the last", g.Evictions, g.Delay)
	}
	for i := range w.Ranks {
		if r := &w.Ranks[i]; r.Rank == g.Slot {
			r.Lost, there = !g.Left, true
			r.Why += delayed
		}
	}
	if there {
		return
	}
	r := status.Rank{Rank: g.Slot, State: status.Out, Lost: !g.Left, Why: cmp.Or(g.Why, "it was evicted")}
	if r.Lost {
		r.Why += "; not replaced"
	}
	if g.Epoch > 0 {
		r.Why += fmt.Sprintf(" since epoch %d", g.Epoch)
	}
	r.Why += delayed
	w.Ranks = append(w.Ranks, r)
}

// Worlds returns the worlds of this host's processes. denied counts the processes that this user may not inspect.
func Worlds() (from []Source, denied int) {
	all, denied := allProcesses(func(s *seen) bool { return s.Over == "" && s.Epoch > 0 })
	defer closeAll(all)
	for _, s := range all {
		if !slices.ContainsFunc(from, func(f Source) bool { return f.World == s.World }) {
			from = append(from, Source{World: s.World, Key: s.Key})
		}
	}
	return from, denied
}

// Process finds the worlds of a process of this host. If it is in none, as a launcher is, it finds those of its descendants.
func Process(pid int) (from []Source, err error) {
	ss, err := process(pid)
	if err == nil && len(ss) == 0 {
		ss, _ = allProcesses(func(s *seen) bool { return descends(s.pid, pid) })
	}
	defer closeAll(ss)
	for _, s := range ss {
		if s.Epoch > 0 && !slices.ContainsFunc(from, func(f Source) bool { return f.World == s.World }) {
			from = append(from, Source{World: s.World, Key: s.Key})
		}
	}
	switch {
	case len(from) > 0:
		return from, nil
	case len(ss) > 0:
		return nil, fmt.Errorf("no rank of process %d is a member yet: process %d is waiting to join a world, and its log says what it waits for", pid, ss[0].pid)
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("there is no process %d on this host: run `serry status` without arguments to list all ranks", pid)
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("no permission to inspect process %d: run as its user or as root (%w)", pid, err)
	case err != nil:
		return nil, fmt.Errorf("process %d: %w", pid, err)
	}
	return nil, fmt.Errorf("process %d is not a serry rank or launcher, or has not joined yet: give the pid of a rank (`serry status` without arguments finds them)", pid)
}

// Listens finds the world in which a member listens on addr ("host:port"). A process of this host must be in that world.
func Listens(addr string) (from []Source, err error) {
	all, _ := allProcesses(func(s *seen) bool {
		return slices.ContainsFunc(s.Members, func(m Member) bool { return m.TCP == addr })
	})
	defer closeAll(all)
	if len(all) == 0 {
		return nil, fmt.Errorf("no process on this host knows a rank at %s: run serry status on that host, or give an invitation (World.Invite), which holds the world's key", addr)
	}
	return []Source{{World: all[0].World, Key: all[0].Key}}, nil
}

// Blocked reports whether a member whose segments this process maps is in a Boundary, or waits for the given rank.
func Blocked(world, member [16]byte, rank int) bool {
	r := ownView(world).Ranks[member]
	needsRank := func(w status.Wait) bool { return len(w.For) == 0 || slices.Contains(w.For, rank) }
	waits := func(g status.Group) bool { return slices.ContainsFunc(g.Waits, needsRank) }
	return r.Boundary != 0 || slices.ContainsFunc(r.Groups, waits)
}

// ownView is localView for this process.
func ownView(world [16]byte) *view {
	ss, _ := process(os.Getpid())
	defer closeAll(ss)
	return localView(slices.DeleteFunc(slices.Clone(ss), func(s *seen) bool { return s.World != world }))
}
