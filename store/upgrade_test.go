//go:build linux

package store_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

// previousRelease is the commit with which this one must work together.
const previousRelease = "4906f2c9"

// release has the programs of one source tree: the command, this package's tests, and testdata/engine.
type release struct{ name, serry, tests, engine string }

func runIn(t *testing.T, dir string, argv ...string) {
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%v: %s", argv, out)
}

func buildRelease(t *testing.T, name, tree string) *release {
	dir := t.TempDir()
	r := &release{name: name, serry: filepath.Join(dir, "serry"), engine: filepath.Join(dir, "engine")}
	runIn(t, tree, "go", "build", "-o", dir, "./cmd/serry", "./store/testdata/engine")
	return r
}

func buildReleases(t *testing.T) (previous, present *release) {
	if exec.Command("git", "cat-file", "-e", previousRelease).Run() != nil {
		t.Skipf("needs the commit %s; in a shallow clone, run git fetch --unshallow", previousRelease)
	}
	tree := t.TempDir()
	runIn(t, "..", "sh", "-c", `git archive "$1" | tar -x -C "$2" && mkdir -p "$2/store/testdata" && cp -R store/testdata/engine "$2/store/testdata"`,
		"sh", previousRelease, tree)
	previous, present = buildRelease(t, "previous", tree), buildRelease(t, "present", "..")
	previous.tests = filepath.Join(tree, "store.test")
	runIn(t, tree, "go", "test", "-c", "-vet=off", "-o", previous.tests, "./store")
	var err error
	present.tests, err = os.Executable()
	require.NoError(t, err)
	return previous, present
}

// spawn starts a program, and returns the rest of its first line with a prefix.
func spawn(t *testing.T, prefix string, argv ...string) *process {
	proc, err := harness.Spawn(strings.Join(argv, " "), exec.Command(argv[0], argv[1:]...))
	require.NoError(t, err)
	p := &process{Proc: proc, t: t}
	t.Cleanup(p.kill)
	p.address, err = p.Line(prefix, patience)
	require.NoError(t, err)
	return p
}

// terminate ends a command as a service manager does.
func (p *process) terminate() {
	p.Signal(syscall.SIGTERM)
	code, err := p.Wait(patience)
	require.NoError(p.t, err)
	require.Zero(p.t, code, p.Stderr())
	require.NotContains(p.t, p.Stderr(), "before all objects were moved")
}

// rollingPool is a master, three owners and two clients that run the workload. Each can be replaced by a process of either release.
type rollingPool struct {
	t       *testing.T
	address string
	dir     string
	master  *process
	owners  [3]*process
	workers [2]*process
	ended   []*process // workers
}

func (p *rollingPool) replaceMaster(r *release) {
	if p.master != nil {
		p.master.terminate()
	}
	p.master = spawn(p.t, "master", r.serry, "master", "--listen", p.address, "--http", "off", "--dir", filepath.Join(p.dir, "master"))
}

func (p *rollingPool) replaceOwner(i int, r *release) {
	if p.owners[i] != nil {
		p.owners[i].terminate()
	}
	flags := [][]string{{"--links", "tcp"}, {"--disk", filepath.Join(p.dir, "disk"), "--disk-size", "256MiB"}, nil}[i]
	p.owners[i] = spawn(p.t, ownerName(i),
		slices.Concat([]string{r.serry, "store", "serve", "--master", p.address, "--name", ownerName(i), "--memory", "128MiB"}, flags)...)
}

func (p *rollingPool) replaceWorker(i int, r *release) {
	if p.workers[i] != nil {
		p.workers[i].kill()
		p.ended = append(p.ended, p.workers[i])
	}
	cfg := store.Config{Master: p.address, Links: []string{"auto", "tcp"}[i], Timeout: patience}
	p.workers[i] = startProcess(p.t, "workload", cfg, func(cmd *exec.Cmd) { cmd.Path = r.tests })
}

// steps returns the replacements of all processes, beginning with the master.
func (p *rollingPool) steps(r *release) (steps []func()) {
	steps = append(steps, func() { p.replaceMaster(r) })
	for i := range p.owners {
		steps = append(steps, func() { p.replaceOwner(i, r) })
	}
	for i := range p.workers {
		steps = append(steps, func() { p.replaceWorker(i, r) })
	}
	return steps
}

// awaitLoad waits until every worker has made some more calls.
func (p *rollingPool) awaitLoad() {
	for _, w := range p.workers {
		before := w.Count()
		eventually(p.t, "a worker has made calls", func() bool { return w.Count() > before+500 })
	}
}

func TestUpgradeAndRollback(t *testing.T) {
	long.Only(t)
	previous, present := buildReleases(t)
	t.Run("store", func(t *testing.T) { rollPool(t, previous, present) })
	t.Run("secret", func(t *testing.T) { // as the chart gives it, from `openssl rand -base64 64`
		secret, file := strings.Repeat("Ab", 32)+"\n"+strings.Repeat("C", 22)+"==\n", filepath.Join(t.TempDir(), "secret")
		require.NoError(t, os.WriteFile(file, []byte(secret), 0o600))
		t.Setenv("SERRY_SECRET", secret)
		t.Setenv("SERRY_SECRET_FILE", file)
		mixPool(t, previous, present)
	})
	t.Run("transfer", func(t *testing.T) { pairEngines(t, previous, present) })
	t.Run("additions", func(t *testing.T) { useAdditions(t, previous) })
}

// mixPool has each release's client use a master and an owner of either release.
func mixPool(t *testing.T, releases ...*release) {
	for _, master := range releases {
		address := "127.0.0.1:" + harness.FreePort(t)
		spawn(t, "master", master.serry, "master", "--listen", address, "--http", "off", "--ephemeral")
		for i, owner := range releases {
			spawn(t, ownerName(i), owner.serry, "store", "serve", "--master", address, "--name", ownerName(i), "--memory", "8MiB")
		}
		for _, client := range releases {
			runIn(t, ".", client.serry, "store", "put", client.name, "upgrade_test.go", "--replicas", "2", "--master", address)
			runIn(t, ".", client.serry, "store", "get", releases[0].name, "--master", address)
		}
	}
}

// rollPool goes forward and back with the master first, which gives all mixtures of the three roles, and then in random orders.
func rollPool(t *testing.T, previous, present *release) {
	const objects = 300
	p := &rollingPool{t: t, address: "127.0.0.1:" + harness.FreePort(t), dir: t.TempDir()}
	for _, step := range p.steps(previous) {
		step()
	}
	observer := open(t, store.Config{Master: p.address, Timeout: patience})
	for i := range objects {
		put(t, observer, name(i), 1+i*200, store.PutOptions{Replicas: 2})
	}
	for round, r := range []*release{present, previous, present, previous} {
		steps, order := p.steps(r), []int{0, 1, 2, 3, 4, 5}
		if round >= 2 {
			rand.Shuffle(len(order), reflect.Swapper(order))
		}
		t.Logf("to the %s release, in the order %v", r.name, order)
		for _, n := range order {
			steps[n]()
			awaitPool(t, observer, "the pool is whole", func(s info.Pool) bool { return settled(len(p.owners)+1)(s) && replicated(s) })
			p.awaitLoad()
			for i := range objects {
				holds(t, observer, name(i), value(name(i), 1+i*200))
				require.GreaterOrEqual(t, len(slices.DeleteFunc(places(t, observer, name(i)), func(at string) bool { return strings.HasSuffix(at, "disk") })), 2)
			}
		}
	}
	var events []event
	for _, w := range append(p.ended, p.workers[:]...) {
		w.kill()
		require.Empty(t, w.Stderr())
		events = append(events, parseEvents(t, w.Lines())...)
	}
	for i := range events { // the pool has room for all, so every value must stay, at any moment
		events[i].Safe = events[i].Outcome == "ok"
	}
	t.Logf("%d operations", len(events))
	require.Empty(t, violations(t, events, nil))
}

func pairEngines(t *testing.T, previous, present *release) {
	for _, links := range []string{"auto", "tcp"} {
		engines := []*process{spawn(t, "ready ", previous.engine, links), spawn(t, "ready ", present.engine, links)}
		for i, from := range engines {
			to := engines[1-i]
			require.NoError(t, from.Tell("%s", to.address))
			result, err := from.Line("did ", patience)
			require.NoError(t, err)
			require.Equal(t, "<nil>", result, links)
			_, err = to.Line("notified "+from.address, patience)
			require.NoError(t, err)
		}
	}
}

// useAdditions checks what a client of this release gets from a master that lacks the additions to the protocol.
func useAdditions(t *testing.T, previous *release) {
	p := &rollingPool{t: t, address: "127.0.0.1:" + harness.FreePort(t), dir: t.TempDir()}
	p.replaceMaster(previous)
	c := open(t, store.Config{Master: p.address, Memory: mib, DiskDir: t.TempDir(), DiskBytes: 2 * mib})
	second, err := c.MountDisk(ctx, t.TempDir(), 2*mib)
	require.NoError(t, err)
	for i := range 48 {
		put(t, c, name(i), 64*kib, plain)
	}
	for i := range 48 {
		items := []store.Item{{Key: name(i)}, {Key: fmt.Sprint("missing-", i)}}
		require.NoError(t, c.PrefetchBatch(ctx, items))
		require.Equal(t, []error{nil, store.ErrNotFound}, []error{items[0].Err, items[1].Err})
		require.NoError(t, c.NamePrompt(ctx, items))
		holds(t, c, name(i), value(name(i), 64*kib))
	}
	require.NoError(t, second.Drain(ctx))
	bad := filepath.Join(blankFile(t, 1), "disk")
	_, err = c.MountDisk(ctx, bad, mib)
	require.ErrorIs(t, err, store.ErrDiskFailed)
	awaitPool(t, c, "the master shows the fault", failing(bad))
	leaving := open(t, store.Config{Master: p.address, Name: "leaving", Memory: mib})
	put(t, c, "pinned", 10, store.PutOptions{Pin: info.HardPin, Replicas: 2})
	awaitPool(t, c, "it has both replicas", replicated)
	if err := leaving.Close(); err != nil { // a master of 0.3.0 cannot move only the hard pins
		require.ErrorContains(t, err, "of a release that cannot move them")
	}
	holds(t, c, "pinned", value("pinned", 10))
}
