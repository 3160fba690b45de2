package chaos

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// kind is one kind of fault. do injects it, and can, unless it is nil, reports whether this run allows it.
type kind struct {
	name   string
	weight int
	about  string
	do     func(r *runner) error
	can    func(r *runner) bool
}

var allKinds = []kind{
	{"point", 24, "a rank kills itself at a named point in the code", (*runner).killAtPoint, func(r *runner) bool { return r.o.Tagged }},
	{"kill", 6, "a rank is killed at a random moment", (*runner).killAnyTime, nil},
	{"two", 3, "two ranks are killed at once", (*runner).killTwo, func(r *runner) bool { return r.cfg.Ranks >= 4 && r.cfg.Hosts == 1 }},
	{"overlap", 3, "a rank is killed, and then another that has not completed the last operation", (*runner).killOverlapping, nil},
	{"pause", 3, "a rank is stopped for less than the deadline, then resumed", (*runner).pause, nil},
	{"stop", 1, "a rank is stopped until it is evicted, then resumed", (*runner).stop, nil},
	{"reset", 3, "one of a rank's connections is closed", func(r *runner) error { return r.breakConnection("reset") }, (*runner).hasTCP},
	{"garble", 3, "garbage is written to a connection", func(r *runner) error { return r.breakConnection("garble") }, (*runner).hasTCP},
	{"cut", 1, "a host is partitioned from the others, then reconnected", (*runner).cutHost, func(r *runner) bool { return r.net != nil && r.cfg.Hosts >= 3 }},
	{"host", 1, "a host is lost with all its ranks", (*runner).loseHost, func(r *runner) bool { return r.net != nil }},
}

// Kinds returns the names of the kinds of faults, and their descriptions.
func Kinds() (names, about []string) {
	for _, k := range allKinds {
		names, about = append(names, k.name), append(about, k.about)
	}
	return names, about
}

func (r *runner) hasTCP() bool { return r.cfg.Links != "shm" || r.net != nil }

// kinds returns the requested kinds that are possible in this run.
func (r *runner) kinds() (ks []kind) {
	for _, k := range allKinds {
		if (len(r.cfg.Kinds) == 0 || slices.Contains(r.cfg.Kinds, k.name)) && (k.can == nil || k.can(r)) {
			ks = append(ks, k)
		}
	}
	return ks
}

// pick draws the index of a kind, according to the weights.
func (r *runner) pick(ks []kind) int {
	sum := 0
	for _, k := range ks {
		sum += k.weight
	}
	at := r.rng.IntN(sum)
	for i, k := range ks {
		at -= k.weight
		if at < 0 {
			return i
		}
	}
	return 0
}

func (c *Config) check() error {
	names, _ := Kinds()
	var errs []error
	that := func(ok bool, f string, a ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(f, a...))
		}
	}
	that(3 <= c.Ranks && c.Ranks <= 64, "--ranks %d: want a number from 3 to 64", c.Ranks)
	that(1 <= c.Hosts && c.Hosts <= c.Ranks, "--hosts %d: want a number from 1 to %d, the number of ranks", c.Hosts, c.Ranks)
	that(1 <= c.Faults && c.Faults <= 1_000_000, "--faults %d: want a number from 1 to 1000000", c.Faults)
	that(slices.Contains([]string{"shm", "tcp", "mixed", "rdma"}, c.Links), "--links %s: want shm, tcp, mixed or rdma", c.Links)
	that(c.Links != "rdma" || c.Hosts == 1, "--links rdma: want --hosts 1, because network namespaces do not separate RDMA devices")
	that(100*time.Millisecond <= c.Deadline && c.Deadline <= time.Minute, "--deadline %v: want a time from 100ms to 1m", c.Deadline)
	that(0 <= c.Resident && c.Resident <= 64<<30, "--resident: want at most 64 GiB")
	if c.GPU {
		err := gpu.Load()
		that(err == nil, "--gpu: %w", err)
	}
	that(1 <= c.PerWorld, "--per-world %d: want 1 or more", c.PerWorld)
	for _, k := range c.Kinds {
		that(slices.Contains(names, k), "--kinds %s: want some of %s", k, strings.Join(names, ","))
	}
	for _, p := range c.Points {
		that(slices.Contains(faultpoint.All(), p), "--points %s: want some of %s", p, strings.Join(faultpoint.All(), ","))
	}
	if err := errors.Join(errs...); err != nil {
		return &UsageError{err}
	}
	return nil
}

// UsageError reports an invalid configuration.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }

// Unwrap returns all the configuration's errors, joined.
func (e *UsageError) Unwrap() error { return e.Err }

// ExitStatus returns the exit code for a wrong command line.
func (e *UsageError) ExitStatus() int { return 2 }

// inject injects one fault after a random pause, and returns when all ranks are members again.
func (r *runner) inject(k kind) error {
	if err := r.sleep(time.Duration(r.rng.IntN(20_000)) * time.Microsecond); err != nil {
		return err
	}
	return k.do(r)
}

func (r *runner) sleep(d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-r.ctx.Done():
		return r.ctx.Err()
	}
}

const (
	hangLimit  = 10 * time.Second // a survivor that has not continued by then counts as hung
	setupLimit = 30 * time.Second // the limit on waits whose length is not under test
)

// victim draws one of the ranks that have had the fewest faults, so that all are hit equally often.
func (r *runner) victim() int {
	var least []int
	for x := range r.cfg.Ranks {
		n := func(x int) int { return r.res.ByRank[fmt.Sprint(x)] }
		if len(least) > 0 && n(x) < n(least[0]) {
			least = least[:0]
		}
		if len(least) == 0 || n(x) == n(least[0]) {
			least = append(least, x)
		}
	}
	return least[r.rng.IntN(len(least))]
}

// marks returns how many lines each rank has printed so far. Later searches start there.
func (r *runner) marks() []int {
	n := make([]int, len(r.w.Live))
	for i, m := range r.w.Live {
		n[i] = m.Count()
	}
	return n
}

// survive waits until every other rank has completed an operation of the world without the dead ones.
func (r *runner) survive(marks []int, where string, dead ...int) error {
	return r.all(dead, func(m *Member) error {
		err := r.find(m, marks[m.Args.Rank], hangLimit, func(line string) bool {
			rest, ok := strings.CutPrefix(line, "epoch ")
			if !ok {
				return false
			}
			_, set, _ := strings.Cut(rest, " ")
			in := strings.Fields(strings.Trim(set, "[]"))
			return !slices.ContainsFunc(dead, func(d int) bool { return slices.Contains(in, fmt.Sprint(d)) })
		})
		if err != nil {
			return r.broken("P5", "%s did not resume after the loss of ranks %v (%s): %v", m.Name, dead, where, firstLine(err))
		}
		return nil
	})
}

func firstLine(err error) string {
	s, _, _ := strings.Cut(err.Error(), "\n")
	return s
}

// replace starts replacements for ranks, and waits until they run the program.
func (r *runner) replace(ranks ...int) error {
	defer func(begin time.Time) { r.delayed = r.delayed || time.Since(begin) > r.scaled(3*time.Second) }(time.Now())
	for _, x := range ranks {
		if _, err := r.w.Start(x, func(a *RankArgs) { a.Rejoin = true }); err != nil {
			return err
		}
	}
	for _, x := range ranks {
		if err := r.begun(r.w.Live[x], setupLimit); err != nil {
			return err
		}
	}
	return nil
}

// killAnyTime sends SIGKILL to a rank at a random moment.
func (r *runner) killAnyTime() error {
	v := r.victim()
	m := r.w.Live[v]
	if err := r.growVictim(m); err != nil {
		return err
	}
	marks := r.marks()
	m.counted = r.res.fault("kill", v)
	r.w.Kill(m)
	if err := r.survive(marks, "killed at any time", v); err != nil {
		return err
	}
	return r.replace(v)
}

// growVictim makes a rank touch the extra memory that the scenario wants its victims to have.
func (r *runner) growVictim(m *Member) error {
	if r.touch == 0 {
		return nil
	}
	return r.tell(m, "touch %d", r.touch)
}

// tell sends a rank a command, and waits until it has run it.
func (r *runner) tell(m *Member, format string, a ...any) error {
	order := fmt.Sprintf(format, a...)
	from := m.Count()
	if err := m.Tell("%s", order); err != nil {
		return r.broken("", "%v", err)
	}
	if err := r.find(m, from, setupLimit, func(line string) bool { return line == "did "+order }); err != nil {
		return r.broken("P5", "%s did not execute the command %q: %s", m.Name, order, firstLine(err))
	}
	return nil
}

// killTwo kills two ranks within a few milliseconds.
func (r *runner) killTwo() error {
	v := r.victim()
	u := (v + 1 + r.rng.IntN(r.cfg.Ranks-1)) % r.cfg.Ranks
	marks := r.marks()
	r.res.fault("two", v, u)
	r.w.Kill(r.w.Live[v])
	if err := r.sleep(time.Duration(r.rng.IntN(3)) * time.Millisecond); err != nil {
		return err
	}
	r.w.Kill(r.w.Live[u])
	if err := r.survive(marks, "two killed", v, u); err != nil {
		return err
	}
	return r.replace(v, u)
}

// target is a fault point, and the operation in which a rank must reach it. An empty op means any operation.
type target struct{ point, op string }

func (t target) String() string {
	if t.op == "" {
		return t.point
	}
	return t.point + " in " + t.op
}

// algorithms are the operations that pass the points of package collectives.
var algorithms = []string{"all_reduce", "all_gather", "all_to_all", "broadcast", "barrier", "reduce", "reduce_scatter", "gather", "scatter",
	"pair", "step"}

// targets returns the targets that can be reached with these links: each phase of each collective, and the other fault points.
func (r *runner) targets() (ts []target) {
	for _, p := range faultpoint.All() {
		if len(r.cfg.Points) > 0 && !slices.Contains(r.cfg.Points, p) || p == faultpoint.TCPFrameMid && !r.hasTCP() {
			continue
		}
		switch p {
		case faultpoint.PublishBefore, faultpoint.PublishMid, faultpoint.SealBefore, faultpoint.SealAfter, faultpoint.DecideBefore,
			faultpoint.DecideAfter, faultpoint.WakeBefore, faultpoint.PullMid, faultpoint.PullAfter, faultpoint.ReturnBefore:
			for _, op := range algorithms {
				ts = append(ts, target{p, op})
			}
		default:
			ts = append(ts, target{point: p})
		}
	}
	return slices.DeleteFunc(ts, func(t target) bool { return r.unreached[t] >= misses })
}

// misses is the number of failed attempts after which a target counts as unreachable.
const misses = 3

// killAtPoint makes a rank kill itself at a fault point. Successive calls take the targets in turn.
func (r *runner) killAtPoint() error {
	ts := r.targets()
	if len(ts) == 0 {
		return fmt.Errorf("chaos: no rank reaches any of these fault points with links %s: %s", r.cfg.Links, strings.Join(r.cfg.Points, ","))
	}
	t := ts[r.turn%len(ts)]
	r.turn++
	v := r.victim()
	switch point := t.point; point {
	case faultpoint.AgentPrepare, faultpoint.AgentAccept:
		// Only the coordinator reaches these points, and that is the lowest live rank.
		if v == 0 {
			return r.killInChange(point, 1, 0)
		}
		return r.killInChange(point, 0, v)
	case faultpoint.AgentPromise, faultpoint.AgentCommit:
		first := (v + 1 + r.rng.IntN(r.cfg.Ranks-1)) % r.cfg.Ranks
		return r.killInChange(point, v, first)
	case faultpoint.JoinHello, faultpoint.JoinWelcome:
		return r.killJoiner(point, v)
	case faultpoint.BoundaryStop:
		return r.killInGrowth(point, v)
	}
	m := r.w.Live[v]
	if err := r.growVictim(m); err != nil {
		return err
	}
	marks := r.marks()
	nth := 1 + r.rng.IntN(12)
	if t.op != "" {
		nth = 1 + r.rng.IntN(2)
	}
	died, err := r.arm(m, t, nth)
	if err != nil {
		return err
	}
	if !died {
		r.unreached[t]++
		return nil
	}
	r.unreached[t] = 0
	m.counted = r.res.fault(t.point, v)
	if t.op != "" {
		r.res.ByOperation[t.String()]++
	}
	if err := r.survive(marks, t.String(), v); err != nil {
		return err
	}
	return r.replace(v)
}

// arm tells a rank to die at a target, and waits for that. died is false if the rank did not reach the target.
func (r *runner) arm(m *Member, t target, nth int) (died bool, err error) {
	from := m.Count()
	if err := m.Tell("die %s %d %s", t.point, nth, t.op); err != nil {
		return false, r.broken("", "%v", err)
	}
	return r.dies(m, from, t.String())
}

// dies waits until an armed rank dies, or reports that it did not reach its fault point.
func (r *runner) dies(m *Member, from int, point string) (died bool, err error) {
	err = r.find(m, from, setupLimit, func(line string) bool {
		return strings.HasPrefix(line, "missed ") || strings.HasPrefix(line, "over ")
	})
	switch {
	case m.Ended():
		if killed, _ := readSignalFile(m.Args.SignalFile); killed == 0 {
			return false, r.broken("", "%s should have died at %s but exited for another reason: %s", m.Name, point, m.Stderr())
		}
		m.killed = 1 // its signal file has the time
		return true, nil
	case err != nil:
		return false, r.broken("P5", "%s should have died at %s but hung", m.Name, point)
	}
	r.missed++
	return false, nil
}

// killInChange kills the rank first, and then rank v at a fault point of the view change that follows.
func (r *runner) killInChange(point string, v, first int) error {
	if !r.keepsQuorum(v, first) {
		first = r.cfg.Ranks - 1 // a rank of another host
		if point == faultpoint.AgentPrepare || point == faultpoint.AgentAccept {
			v = 0 // the coordinator of that change
		}
	}
	m, marks := r.w.Live[v], r.marks()
	if err := r.tell(m, "die %s 1", point); err != nil {
		return err
	}
	r.w.Kill(r.w.Live[first])
	died, err := r.dies(m, marks[v], point)
	if err != nil {
		return err
	}
	dead := []int{first}
	if died {
		dead = append(dead, v)
		r.res.fault(point, v, first)
	} else {
		r.w.Live[first].counted = r.res.fault("kill", first)
	}
	if err := r.survive(marks, point, dead...); err != nil {
		return err
	}
	return r.replace(dead...)
}

// keepsQuorum reports whether the other ranks have a quorum if these die. A live rank votes for the dead ones on its host.
func (r *runner) keepsQuorum(dead ...int) bool {
	votes, lowest := 0, false
	for x := range r.cfg.Ranks {
		if !slices.Contains(dead, x) || slices.ContainsFunc(r.onHost(r.hostOf(x)), func(y int) bool { return !slices.Contains(dead, y) }) {
			votes++
			lowest = lowest || x == 0
		}
	}
	return 2*votes > r.cfg.Ranks || 2*votes == r.cfg.Ranks && lowest
}

// killInGrowth kills rank v in the Boundary at which another rank's replacement joins.
func (r *runner) killInGrowth(point string, v int) error {
	back := (v + 1 + r.rng.IntN(r.cfg.Ranks-1)) % r.cfg.Ranks
	m, marks := r.w.Live[v], r.marks()
	r.w.Live[back].counted = r.res.fault("kill", back)
	r.w.Kill(r.w.Live[back])
	if err := r.survive(marks, point, back); err != nil {
		return err
	}
	marks = r.marks()
	if err := r.tell(m, "die %s 1", point); err != nil {
		return err
	}
	if _, err := r.w.Start(back, func(a *RankArgs) { a.Rejoin = true }); err != nil {
		return err
	}
	died, err := r.dies(m, marks[v], point)
	if err != nil {
		return err
	}
	if died {
		r.res.fault(point, v)
	}
	if err := r.begun(r.w.Live[back], setupLimit); err != nil {
		return err
	}
	if died {
		return r.replace(v)
	}
	return nil
}

// killJoiner kills a rank, and then its first replacement at a fault point of the join.
func (r *runner) killJoiner(point string, v int) error {
	m, marks := r.w.Live[v], r.marks()
	m.counted = r.res.fault("kill", v)
	r.w.Kill(m)
	if err := r.survive(marks, point, v); err != nil {
		return err
	}
	j, err := r.w.Start(v, func(a *RankArgs) { a.Rejoin, a.Point, a.Nth = true, point, 1 })
	if err != nil {
		return err
	}
	died, err := r.dies(j, 0, point)
	if err != nil || !died {
		return err
	}
	r.res.fault(point, v)
	return r.replace(v)
}

// pause stops a rank for less than the deadline.
func (r *runner) pause() error {
	v := r.victim()
	m := r.w.Live[v]
	r.res.fault("pause", v)
	r.w.Stop(m, false)
	err := r.sleep(time.Duration(r.rng.Int64N(int64(r.cfg.Deadline / 4))))
	r.w.Cont(m)
	if err != nil {
		return err
	}
	return r.step(m)
}

// step waits until a rank reports progress, which it does every ten steps.
func (r *runner) step(m *Member) error {
	if err := r.find(m, m.Count(), hangLimit, func(line string) bool { return strings.HasPrefix(line, "step ") }); err != nil {
		return r.broken("P5", "%s made no progress: %s", m.Name, firstLine(err))
	}
	return nil
}

// stop suspends a rank until the others have evicted it, and resumes it. The rank must then exit, and is replaced.
func (r *runner) stop() error {
	v := r.victim()
	m, marks := r.w.Live[v], r.marks()
	r.res.fault("stop", v)
	r.w.Stop(m, true)
	if err := r.survive(marks, "stopped", v); err != nil {
		return err
	}
	r.w.Cont(m)
	if !r.wait(m, hangLimit) {
		return r.broken("P5", "%s did not exit after it was stopped, evicted and resumed", m.Name)
	}
	return r.replace(v)
}

// breakConnection resets or garbles one of a rank's connections. No rank may be evicted for that.
func (r *runner) breakConnection(how string) error {
	v := r.victim()
	m := r.w.Live[v]
	from := m.Count()
	if err := m.Tell("%s %d", how, r.rng.IntN(16)); err != nil {
		return r.broken("", "%v", err)
	}
	did := false
	err := r.find(m, from, hangLimit, func(line string) bool {
		did = strings.HasPrefix(line, "did ")
		return did || strings.HasPrefix(line, "cannot ")
	})
	if err != nil {
		return r.broken("P5", "%s made no progress: %s", m.Name, firstLine(err))
	}
	if !did {
		return nil // it had no connection
	}
	r.w.Record(m, history.Slow, false)
	r.res.fault(how, v)
	return r.step(m)
}

// onHost returns the ranks of a host.
func (r *runner) onHost(h int) (ranks []int) {
	for x := range r.w.Live {
		if r.hostOf(x) == h {
			ranks = append(ranks, x)
		}
	}
	return ranks
}

// loseHost kills all ranks of a host, and replaces the host. It chooses one whose loss leaves a quorum.
func (r *runner) loseHost() error {
	h := r.rng.IntN(r.cfg.Hosts)
	gone := r.onHost(h)
	if n := 2 * len(gone); n > r.cfg.Ranks || n == r.cfg.Ranks && h == 0 {
		h = r.cfg.Hosts - 1
		gone = r.onHost(h)
	}
	marks := r.marks()
	r.res.fault("host", gone...)
	for _, x := range gone {
		r.w.Kill(r.w.Live[x])
	}
	for _, x := range gone {
		if !r.wait(r.w.Live[x], hangLimit) {
			return r.broken("", "%s did not exit after it was killed", r.w.Live[x].Name)
		}
	}
	if err := r.net.Renew(h); err != nil {
		return err
	}
	if err := r.survive(marks, "host lost", gone...); err != nil {
		return err
	}
	return r.replace(gone...)
}

// cutHost cuts a host off until its ranks have exited for lack of a quorum. It then reconnects the host, and starts replacements.
func (r *runner) cutHost() error {
	h := r.rng.IntN(r.cfg.Hosts)
	cut := r.onHost(h)
	if 2*len(cut) >= r.cfg.Ranks {
		return nil
	}
	marks := r.marks()
	r.res.fault("cut", cut...)
	for _, x := range cut {
		m := r.w.Live[x]
		r.w.Record(m, history.Cut, true)
		r.w.Record(m, history.Minority, true)
	}
	defer func() { _ = r.net.Hosts[h].Cut(false) }() // the next world uses the same hosts
	if err := r.net.Hosts[h].Cut(true); err != nil {
		return err
	}
	if err := r.survive(marks, "cut off", cut...); err != nil {
		return err
	}
	for _, x := range cut {
		if m := r.w.Live[x]; !r.wait(m, hangLimit) {
			return r.broken("P5", "%s did not exit after its host was partitioned", m.Name)
		}
	}
	if err := r.net.Hosts[h].Cut(false); err != nil {
		return err
	}
	return r.replace(cut...)
}
