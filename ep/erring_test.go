package ep

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// A model of 58 layers with different weights runs on one Buffer, in real processes. The seed decides which rank
// goes wrong, how, and where. No rank may get a wrong sum, and only that rank may end.
func TestRanksThatErr(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	worlds := []erringWorld{{Size: 4, Hosts: 1, Faults: len(wrongs)}, {Size: 4, Hosts: 2, Faults: len(wrongs)}}
	if long.Enabled {
		worlds = []erringWorld{{Size: 32, Hosts: 1, Faults: len(wrongs)}}
		for i := range 12 {
			worlds = append(worlds, erringWorld{Size: 4 + i%3, Hosts: 1 + i/4, Faults: 25})
		}
	}
	counts := map[string]int{}
	for seed, a := range worlds {
		t.Run(fmt.Sprintf("seed %d, %d ranks on %d hosts", seed, a.Size, a.Hosts), func(t *testing.T) {
			a.Seed, a.Dir = uint64(seed), t.TempDir()
			a.run(t, counts)
		})
	}
	t.Log(counts)
}

var wrongs = []string{"kill", "hang", "panic", "recovered panic", "error", "signal", "extra step", "missing step"}

const erringLayers = 58

// erringWorld holds the arguments of a rank.
type erringWorld struct {
	Seed                      uint64
	Rank, Size, Hosts, Faults int
	Dir, Listen               string
	Rejoin                    bool
	Opening                   string // what a replacement does first
}

// run starts the ranks, and replaces each victim. After a kill, the replacement runs a warm-up step, and is a
// victim too. Repeated evictions would delay the admissions, so a process that only visits ends each such row.
func (a erringWorld) run(t *testing.T, counts map[string]int) {
	var hosts []*harness.Host
	if a.Hosts > 1 {
		hosts = harness.Hosts(t, a.Hosts)
	}
	ranks, ended := map[*harness.Proc]int{}, make(chan *harness.Proc, a.Size)
	start := func(rank int) {
		var options []harness.Option
		a.Rank = rank
		if hosts != nil {
			a.Listen, options = hosts[rank%a.Hosts].IP, append(options, hosts[rank%a.Hosts].In())
		}
		p := harness.Start(t, fmt.Sprint("rank ", rank), "erring", []string{string(must(json.Marshal(a)))}, options...)
		ranks[p] = rank
		go func() {
			<-p.Done()
			ended <- p
		}()
	}
	for rank := range a.Size {
		start(rank)
	}
	faults := 0
	for len(ranks) > 0 {
		p := <-ended // the ranks have a deadline
		rank, lines := ranks[p], p.Lines()
		delete(ranks, p)
		require.Len(t, lines, 1, "rank %d: %s", rank, p.Stderr())
		require.Contains(t, append([]string{"finished", "warm-up", "visit"}, wrongs...), lines[0])
		if lines[0] == "finished" {
			continue
		}
		counts[lines[0]]++
		if slices.Contains(wrongs, lines[0]) {
			faults++
		}
		a.Rejoin, a.Opening = true, "visit"
		switch lines[0] {
		case "kill":
			a.Opening = "warm-up"
		case "visit", "panic", "signal":
			a.Opening = ""
		}
		start(rank)
	}
	require.Equal(t, a.Faults, faults)
}

// erringRank is the program of one rank.
type erringRank struct {
	erringWorld
	world *pg.World
	buf   *Buffer
	out   io.Writer

	wrong        string // what this rank does wrong in the present pass, or ""
	layer, point int    // and where
}

func erringProgram(args []string, out io.Writer) error {
	defer func() { // the harness takes a panic's output for a failure
		if v := recover(); v != nil && v != "a bug" {
			panic(v)
		}
	}()
	patient, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	defer cancel()
	ctx, stop := signal.NotifyContext(patient, syscall.SIGTERM)
	defer stop()
	r := &erringRank{out: out}
	must(0, json.Unmarshal([]byte(args[0]), &r.erringWorld))
	r.world = must(pg.Join(ctx, pg.Config{Rank: r.Rank, Size: r.Size, Listen: r.Listen, Rejoin: r.Rejoin,
		Store: must(rendezvous.Open(ctx, "file://"+r.Dir)), HeartbeatLimit: 10 * time.Second}))
	defer func() {
		time.Sleep(20 * time.Millisecond) // the others have time to notice what should not happen
		if r.layer%2 == 0 {
			_ = r.world.Leave(patient)
		}
	}()
	r.buf = must(New(ctx, r.world.Group, Config{Experts: 256, TopK: 8, Hidden: 4, Replicas: 2, Policy: Policy(r.Seed / 2 % 3)}))
	switch r.Opening {
	case "visit":
		return errOf(fmt.Fprintln(out, r.Opening))
	case "warm-up":
		fmt.Fprintln(out, r.Opening)
		_, _ = r.step(ctx, 0)
	}
	return r.serve(ctx)
}

// serve runs passes. The next fault comes when the last victim's replacement has ended its probation.
func (r *erringRank) serve(ctx context.Context) error {
	faults, calm := 0, 0
	if r.Rejoin {
		faults = int(r.world.Joined().Attach[0])
	}
	for {
		passed, err := r.world.Boundary(ctx, func() []byte { return []byte{byte(faults)} })
		if err != nil {
			return err
		}
		if len(passed.Joined) > 0 {
			calm = 0
		}
		must(0, r.buf.SetTimeout(0))
		if calm == 2 && faults == r.Faults {
			fmt.Fprintln(r.out, "finished")
			return nil
		} else if calm == 2 {
			r.draw(faults)
			faults, calm = faults+1, calm+1
		}
		active, err := r.pass(ctx)
		if err != nil && !errors.Is(err, errRequest) {
			return err
		} else if active == r.Size {
			calm++
		} else {
			time.Sleep(10 * time.Millisecond) // leave the replacement some processor time
		}
	}
}

// draw chooses a fault, alike on all ranks. Each kind comes once before any comes again.
func (r *erringRank) draw(fault int) {
	order := rand.New(rand.NewPCG(r.Seed, uint64(fault/len(wrongs)))).Perm(len(wrongs))
	wrong, shared := wrongs[order[fault%len(wrongs)]], rand.New(rand.NewPCG(r.Seed+1000, uint64(fault)))
	if wrong == "hang" || r.hasBarrier() { // only a timeout finds a hang or a deadlock
		must(0, r.buf.SetTimeout(3*time.Second))
	}
	if shared.IntN(r.Size) == r.Rank {
		r.wrong, r.layer, r.point = wrong, min(1+shared.IntN(erringLayers+8), erringLayers-1), shared.IntN(4)
		if wrong != "extra step" && wrong != "missing step" {
			r.layer = min(r.layer, erringLayers-2) // the others must miss it in this pass
		}
		fmt.Fprintln(r.out, wrong)
	}
}

func (r *erringRank) hasBarrier() bool { return r.Seed%2 == 1 }

var errRequest = errors.New("a request has failed")

// pass runs all layers, and returns the number of ranks in the last.
func (r *erringRank) pass(ctx context.Context) (active int, err error) {
	defer func() {
		if r.wrong == "recovered panic" && recover() != nil {
			err = errRequest
		}
	}()
	if r.hasBarrier() {
		_, err = r.world.Barrier(ctx)
	}
	for layer := 0; layer < erringLayers && err == nil; layer++ {
		if r.wrong == "extra step" && layer == r.layer {
			_, _ = r.step(ctx, layer)
		}
		if r.wrong != "missing step" || layer != r.layer {
			active, err = r.step(ctx, layer)
		}
	}
	return active, err
}

// step runs a layer, and repeats it after a loss or another rank's failure.
func (r *erringRank) step(ctx context.Context, layer int) (active int, err error) {
	for {
		report, err := layerStep(ctx, r.buf, layer, layer, func(point int) error {
			if layer != r.layer || point != r.point {
				return nil
			}
			return r.goWrong(ctx)
		})
		if errors.Is(err, errWrongSum) {
			fmt.Fprintln(r.out, err)
		}
		if !errors.As(err, new(*RankLost)) && !errors.As(err, new(*ErrPoisoned)) {
			return report.Active.Len(), err
		}
	}
}

func (r *erringRank) goWrong(ctx context.Context) error {
	switch r.wrong {
	case "kill":
		return syscall.Kill(os.Getpid(), syscall.SIGKILL)
	case "signal":
		return syscall.Kill(os.Getpid(), syscall.SIGTERM)
	case "hang":
		return errors.Join(awaitEviction(ctx, r.world), pg.ErrEvicted)
	case "panic", "recovered panic":
		panic("a bug")
	case "error":
		return errRequest
	}
	return nil
}
