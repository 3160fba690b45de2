package chaos

// The scenario "restarts" runs jobs under real launchers, one rank on each host, and injects faults that no world survives. After
// each, all ranks must take steps together again, without a new run id or any other help.

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
)

const (
	restartNodes  = 3
	faultsPerJob  = 3
	restartWithin = 2 * time.Minute
)

// restartHosts adds two spare hosts, to which nodes 1 and 2 can move.
func restartHosts(c *Config) { c.Ranks, c.spare = restartNodes, 2 }

// restartFault is one kind of fault. Faults that move hosts need a flag of serry run.
type restartFault struct {
	name   string
	inject func(j *launchedJob) error
}

var restartFaults = []restartFault{
	{"two ranks", func(j *launchedJob) error { return j.killRanks(2, 0) }},
	{"all ranks", func(j *launchedJob) error { return j.killRanks(restartNodes, 0) }},
	{"ranks in turn", func(j *launchedJob) error { return j.killRanks(restartNodes, 400*time.Millisecond) }},
	{"rendezvous host and a rank", (*launchedJob).loseRendezvous},
	{"two hosts move", (*launchedJob).moveHosts}, // must be last
}

func restarts(r *runner, n int) error {
	if r.skipsWithoutLauncher() {
		return nil
	}
	for flags := []string{"", "--stateless", "--restart-all"}; r.res.Faults < n && r.res.Violations == 0; {
		j := &launchedJob{r: r, flag: flags[r.worlds%len(flags)], hosts: [restartNodes]int{0, 1, 2}}
		r.worlds++
		err := j.run(min(faultsPerJob, n-r.res.Faults))
		j.stop()
		if err != nil {
			return err
		}
	}
	return nil
}

// skipsWithoutLauncher marks the scenario as skipped if this binary is a test of package chaos.
func (r *runner) skipsWithoutLauncher() bool {
	if !slices.Equal(r.o.Self[max(len(r.o.Self)-2, 0):], []string{"chaos", "rank"}) {
		r.res.Skipped = "this binary has no serry run"
	}
	return r.res.Skipped != ""
}

// onlyRanks kills the only rank of one host after another. It times the recovery, which the launcher's report of the exit starts.
func onlyRanks(r *runner, n int) error {
	if r.skipsWithoutLauncher() {
		return nil
	}
	j := &launchedJob{r: r, hosts: [restartNodes]int{0, 1, 2}}
	defer j.stop()
	err := j.run(0)
	var took []int64
	reported := 0
	for err == nil && r.res.Faults < n && r.res.Violations == 0 {
		node := r.res.Faults % restartNodes
		r.res.fault("a host's only rank", node)
		killed := time.Now()
		j.killRank(node)
		var ok bool
		ok, err = j.goesOn("the kill of a host's only rank")
		if ok {
			last, byLauncher := j.lastRecovery(node)
			took = append(took, int64(last.Sub(killed)))
			if byLauncher {
				reported++
			}
		}
	}
	r.res.atLeast("kills that the launcher reported", float64(n), float64(reported), "")
	r.res.atMost("time from the kill to the last survivor's next operation, p50", 50, millis(took).P50, "ms")
	return err
}

// lastRecovery returns when the last survivor completed its first step after the latest loss, and whether a launcher reported that loss.
func (j *launchedJob) lastRecovery(killed int) (last time.Time, byLauncher bool) {
	for node, p := range j.launchers {
		if node == killed {
			continue
		}
		var nanos int64
		for _, line := range p.Lines() {
			_, _ = fmt.Sscanf(line, "["+strconv.Itoa(node)+"] "+wentOn, &nanos, &byLauncher)
		}
		if at := time.Unix(0, nanos); at.After(last) {
			last = at
		}
	}
	return last, byLauncher
}

// launchedJob is one job of the scenario.
type launchedJob struct {
	r         *runner
	flag      string
	hosts     [restartNodes]int           // by node
	launchers [restartNodes]*harness.Proc // by node
	pids      [restartNodes]int           // the ranks' pids when they last worked together
	ever      []*harness.Proc
}

func (j *launchedJob) run(faults int) error {
	for node := range restartNodes {
		if err := j.launch(node); err != nil {
			return err
		}
	}
	if ok, err := j.goesOn("its start"); !ok {
		return err
	}
	for i := range faults {
		f := restartFaults[j.r.rng.IntN(len(restartFaults)-1)]
		if j.flag != "" && i == 0 {
			f = restartFaults[len(restartFaults)-1]
		}
		name := strings.TrimSpace(f.name + " " + j.flag)
		counted := j.r.res.fault(name)
		if err := f.inject(j); err != nil {
			return err
		}
		began := time.Now()
		if ok, err := j.goesOn("the fault " + strconv.Quote(name)); !ok {
			return err
		}
		counted.resume = append(counted.resume, int64(time.Since(began)))
		j.r.progress.Say("restarts: %d faults, job %d", j.r.res.Faults, j.r.worlds)
	}
	return nil
}

func (j *launchedJob) launch(node int) error {
	net, serry := j.r.net, j.r.o.Self[:len(j.r.o.Self)-2]
	host := net.Hosts[j.hosts[node]]
	if err := host.Cut(false); err != nil {
		return err
	}
	flags := fmt.Sprintf("run --nnodes %d --node-rank %d --rdzv %s:29500 --run-id job%d --max-restarts -1 --backoff-max 1s --grace 1s %s --",
		restartNodes, node, net.Hosts[0].IP, j.r.worlds, j.flag)
	argv := slices.Concat(serry, strings.Fields(flags), serry, []string{"chaos", "steps", strconv.Itoa(os.Getpid())})
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // so that Ctrl-C reaches only this process
	cmd.Env = append(os.Environ(), "SERRY_FR_DIR=off", "SERRY_QUORUM_TIMEOUT=3s", "TMPDIR="+j.scratch())
	p, err := harness.Spawn(fmt.Sprintf("node %d", node), cmd, host.In())
	if err != nil {
		return err
	}
	j.launchers[node], j.ever = p, append(j.ever, p)
	return nil
}

// scratch is the launchers' temporary directory, which those that are killed cannot clean up.
func (j *launchedJob) scratch() string {
	dir := filepath.Join(os.TempDir(), fmt.Sprintf("serry-chaos-restarts-%d-%d", os.Getpid(), j.r.worlds))
	_ = os.Mkdir(dir, 0o700) // without the directory, the launchers warn
	return dir
}

func (j *launchedJob) stop() {
	for _, p := range j.ever {
		p.Signal(syscall.SIGTERM)
	}
	for _, p := range j.ever {
		if _, err := p.Wait(10 * time.Second); err != nil {
			p.Signal(syscall.SIGKILL)
		}
	}
	_ = os.RemoveAll(j.scratch())
}

// killRanks kills n ranks in a random order, with a random pause of up to most between them.
func (j *launchedJob) killRanks(n int, most time.Duration) error {
	for i, node := range j.r.rng.Perm(restartNodes)[:n] {
		if i > 0 && most > 0 {
			if err := j.r.sleep(time.Duration(j.r.rng.Int64N(int64(most)))); err != nil {
				return err
			}
		}
		j.killRank(node)
	}
	return nil
}

// killRank kills the rank of a node, unless that process has exited already.
func (j *launchedJob) killRank(node int) { _ = syscall.Kill(j.pids[node], syscall.SIGKILL) }

// killNode kills the launcher of a node, and then its rank.
func (j *launchedJob) killNode(node int) {
	j.launchers[node].Signal(syscall.SIGKILL)
	j.killRank(node)
	_, _ = j.launchers[node].Wait(10 * time.Second) // its port must be free
}

// loseRendezvous kills rank 1, and soon afterwards node 0, which is then started again with an empty rendezvous.
func (j *launchedJob) loseRendezvous() error {
	j.killRank(1)
	if err := j.r.sleep(time.Duration(j.r.rng.IntN(300)) * time.Millisecond); err != nil {
		return err
	}
	j.killNode(0)
	return j.launch(0)
}

// moveHosts makes the hosts of nodes 1 and 2 vanish, and starts those nodes on the spare hosts.
func (j *launchedJob) moveHosts() error {
	for _, node := range []int{1, 2} {
		if err := j.r.net.Hosts[j.hosts[node]].Cut(true); err != nil {
			return err
		}
		j.killNode(node)
	}
	for _, node := range []int{1, 2} {
		j.hosts[node] += 2
		if err := j.launch(node); err != nil {
			return err
		}
	}
	return nil
}

// goesOn waits until all ranks report the same epoch of the same world, with all of them active. Each fault kills a rank, so a report is
// newer than the fault if its pids differ from the last report's. After a timeout it records a violation.
func (j *launchedJob) goesOn(after string) (bool, error) {
	for end := time.Now().Add(restartWithin); ; {
		pids, together, wrong := j.lastReports()
		switch {
		case wrong != "":
			return false, j.violate("P2", wrong)
		case together && pids != j.pids:
			j.pids = pids
			return true, nil
		case time.Now().After(end):
			return false, j.violate("P5", fmt.Sprintf("the job has not gone on within %v of %s", restartWithin, after))
		}
		if err := j.r.sleep(10 * time.Millisecond); err != nil {
			return false, err
		}
	}
}

// lastReports reads what Steps has printed on each node. together means that the latest reports are of one epoch of one world, and
// that their processes are alive.
func (j *launchedJob) lastReports() (pids [restartNodes]int, together bool, wrong string) {
	var epochs [restartNodes]string
	for node, p := range j.launchers {
		for _, line := range p.Lines() {
			if strings.Contains(line, wrongSum) {
				return pids, false, line
			}
			_, _ = fmt.Sscanf(line, "["+strconv.Itoa(node)+"] "+allActive, &pids[node], &epochs[node])
		}
	}
	for node, pid := range pids {
		if pid == 0 || epochs[node] != epochs[0] || syscall.Kill(pid, 0) != nil {
			return pids, false, ""
		}
	}
	return pids, true, ""
}

// violate records a violation, and keeps the output of the job's launchers.
func (j *launchedJob) violate(property, text string) error {
	r := j.r
	found := Found{Property: property, Text: text, World: r.worlds, Seed: r.cfg.Seed}
	r.progress.Keep("chaos: job %d: VIOLATION: %s", r.worlds, text)
	var err error
	if r.o.Keep != "" {
		var log strings.Builder
		for _, p := range j.ever {
			fmt.Fprintf(&log, "==== %s\n%s\n%s\n", p.Name, strings.Join(p.Lines(), "\n"), p.Stderr())
		}
		found.Kept = filepath.Join(r.o.Keep, fmt.Sprintf("restarts-seed%d-job%d.log", r.cfg.Seed, r.worlds))
		if err = os.MkdirAll(r.o.Keep, 0o755); err == nil {
			err = os.WriteFile(found.Kept, []byte(log.String()), 0o644)
		}
	}
	r.res.violate(found)
	return err
}

// The formats of the lines that Steps prints.
const (
	allActive = "all active: pid %d, world %s"
	wentOn    = "went on: at %d, reported by a launcher: %t"
	wrongSum  = "wrong sum"
)

// Steps is a rank of the scenario "restarts". It sums over its world in steps, checks each sum against its contributors, and
// reports each epoch in which all ranks have completed two steps. It exits with 0, which ends its launcher, when the process owner
// is gone.
func Steps(owner string, out io.Writer) error {
	pid, err := strconv.Atoi(owner)
	if err != nil {
		return fmt.Errorf("chaos: this subcommand is internal to serry chaos: %w", err)
	}
	go func() {
		for syscall.Kill(pid, 0) == nil {
			time.Sleep(time.Second)
		}
		os.Exit(0)
	}()
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	defer cancel()
	cfg, err := pg.FromEnv(ctx)
	if err != nil {
		return err
	}
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	// The sum of the ranks' random numbers tells this set of processes from any other.
	mine, sum := []int64{1 << w.Rank(), rand.Int64N(1 << 40)}, make([]int64, 2)
	active := 0 // a joiner gets no event for a rank that was lost before it came
	for before, reported := "", ""; ; time.Sleep(5 * time.Millisecond) {
		res, err := w.AllReduce(ctx, pg.I64(sum), pg.I64(mine), pg.Sum)
		if err != nil {
			return err
		}
		if res.Active.Len() < active {
			fmt.Fprintf(out, wentOn+"\n", time.Now().UnixNano(), reportedByLauncher(ctx, w, res.Epoch))
		}
		active = res.Active.Len()
		var want int64
		for _, rank := range res.Active.Slots() {
			want += 1 << rank
		}
		if sum[0] != want {
			fmt.Fprintf(out, "%s: %b from ranks %v\n", wrongSum, sum[0], res.Active.Slots())
		}
		now := fmt.Sprintf("%x/%d", sum[1], res.Epoch)
		if res.Active.Len() == cfg.Size && now == before && now != reported {
			fmt.Fprintf(out, allActive+"\n", os.Getpid(), now)
			reported = now
		}
		before = now
		if _, err := w.Boundary(ctx, nil); err != nil {
			return err
		}
	}
}

// reportedByLauncher reads the world's events up to an epoch, and reports whether that epoch began with the report of an exit.
func reportedByLauncher(ctx context.Context, w *pg.World, epoch uint64) bool {
	for {
		select {
		case e := <-w.Events():
			if e.Epoch >= epoch || e.Over {
				return strings.Contains(e.Why, " died (")
			}
		case <-ctx.Done():
			return false
		}
	}
}
