package bench

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/testing/harness"
)

//go:embed peers/broadcast.py
var glooBroadcast string

// WeightsConfig has the flags of serry bench weights.
type WeightsConfig struct {
	Workers, Rounds int
	Bytes           int64
	Rate, Python    string
}

func (c *command) weights() *cobra.Command {
	cfg := WeightsConfig{Workers: 8, Rounds: 3, Bytes: 256 << 20, Rate: "1gbit", Python: "build/venv/bin/python"}
	cmd := c.sub("weights", "Time weight updates over rate-limited links, beside gloo's broadcast", `Time weight updates from a trainer to workers, each in a network namespace with a rate-limited link. It needs root.
An update lasts from the trainer's copy of its weights until the last worker has switched, and all bits are checked.`,
		func(ctx context.Context) ([]*Result, error) { return single(Weights(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.IntVar(&cfg.Workers, "workers", cfg.Workers, "number of workers")
	f.Var((*size)(&cfg.Bytes), "bytes", "size of the weights")
	f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of times to run each case")
	f.StringVar(&cfg.Rate, "rate", cfg.Rate, "speed of each link")
	f.StringVar(&cfg.Python, "python", cfg.Python, "a Python with torch; gloo is skipped without it")
	return cmd
}

// weightsRun is the state of one run of serry bench weights.
type weightsRun struct {
	WeightsConfig
	ctx     context.Context
	o       Options
	result  *Result
	line    *progress.Line
	hosts   []*harness.Host
	ranks   []*worker // rank 0 is the trainer
	version int
}

// Weights measures weight updates.
func Weights(ctx context.Context, o Options, cfg WeightsConfig) (*Result, error) {
	var bad checks
	bad.number("workers", cfg.Workers, 2, 64)
	bad.number("rounds", cfg.Rounds, 1, 1000)
	bad.that(2 <= cfg.Bytes && cfg.Bytes <= 4<<30 && cfg.Bytes%2 == 0, "bytes", cfg.Bytes, "an even number up to 4 GiB")
	bad.that(bitsPerSecond(cfg.Rate) != 0, "rate", cfg.Rate, "a speed from 1mbit to 100gbit")
	if err := bad.err(); err != nil {
		return nil, err
	}
	r := newResult("weights", cfg, "a trainer and %d workers, %s, links of %s", cfg.Workers, bytesize.Text(cfg.Bytes), cfg.Rate)
	network, err := harness.NewNetwork(cfg.Workers + 1)
	if err == nil {
		defer network.Close()
		err = network.Limit(bitsPerSecond(cfg.Rate))
	}
	if err != nil {
		r.Skipped = err.Error()
		return r, nil
	}
	w := &weightsRun{WeightsConfig: cfg, ctx: ctx, o: o, result: r, line: progress.On(o.Progress), hosts: network.Hosts}
	defer r.end()
	defer w.line.Clear()
	defer w.stop()
	return r, w.run()
}

func (w *weightsRun) run() error {
	link, err := w.oneLink()
	for rank := 0; rank <= w.Workers && err == nil; rank++ {
		w.ranks = append(w.ranks, nil)
		err = w.start(rank)
	}
	if err == nil {
		_, err = w.update(100, 0) // an untimed update faults in the staging buffers
	}
	if err != nil {
		return err
	}
	full, err := w.measure("full update", func() (time.Duration, error) { return w.update(100, 0) })
	if err != nil {
		return err
	}
	before := w.sent()
	if _, err := w.measure("1 % changed", func() (time.Duration, error) { return w.update(1, 0) }); err != nil {
		return err
	}
	share := 100 * float64(w.sent()-before) / float64(w.Bytes) / float64(w.Workers*w.Rounds)
	killed, err := w.measure("full update with a kill", func() (time.Duration, error) { return w.update(100, link/2) })
	if err != nil {
		return err
	}
	w.result.note("1 %% changed: the links carried %.2f %% of the bytes, with all headers", share)
	w.result.figure(fmt.Sprintf("full update, %.2f times one transfer", full.Seconds()/link.Seconds()), full)
	w.result.figure("full update with a kill", killed)
	w.stop()
	if err := exec.CommandContext(w.ctx, w.Python, "-c", "import torch").Run(); err != nil {
		w.result.note("skipped gloo: %s cannot import torch: %v", w.Python, err)
		return w.ctx.Err()
	}
	gloo, err := w.gloo()
	w.result.figure(fmt.Sprintf("full update beside gloo (%s)", short(gloo)), full)
	return err
}

// measure calls once in each round, adds a row with the times, and returns their median.
func (w *weightsRun) measure(name string, once func() (time.Duration, error)) (time.Duration, error) {
	all := newTimes()
	for round := range w.Rounds {
		w.line.Say("weights: %s, round %d of %d", name, round+1, w.Rounds)
		took, err := once()
		if err != nil {
			return 0, fmt.Errorf("%s: %w", name, err)
		}
		all.add(int64(took))
	}
	row := all.summary(name)
	w.result.Rows = append(w.result.Rows, row)
	return row.P50, nil
}

func (w *weightsRun) oneLink() (time.Duration, error) {
	w.line.Say("weights: one transfer")
	var places [2]placement
	for i := range places {
		places[i] = placement{host: w.hosts[i], listen: []string{w.hosts[i].IP}}
	}
	p, err := startPair(w.ctx, w.o, engineKind{name: "serry, Go", links: "tcp"}, int(w.Bytes), places)
	if err != nil {
		return 0, err
	}
	defer p.close()
	times, err := p.turn(w.result, batchShape{"read", 1, int(w.Bytes)}, time.Millisecond, nil)
	if err != nil {
		return 0, err
	}
	all := newTimes()
	for _, took := range times {
		all.add(int64(took))
	}
	w.result.Rows = append(w.result.Rows, all.summary("one transfer over one link"))
	return time.Duration(medianTime(times)), nil
}

func (w *weightsRun) spawn(rank int, argv ...string) error {
	cmd := exec.CommandContext(w.ctx, argv[0], argv[1:]...)
	cmd.Env = append(os.Environ(), "SERRY_TRANSFER_METRICS_ADDR=", "GLOO_SOCKET_IFNAME=serry0")
	proc, err := harness.Spawn(fmt.Sprint("rank ", rank), cmd, w.hosts[rank].In())
	if err == nil {
		w.ranks[rank] = &worker{Proc: proc}
	}
	return err
}

func (w *weightsRun) start(rank int) error {
	args, _ := json.Marshal(rankArgs{Program: "weights", Rank: rank, Bytes: int(w.Bytes), Listen: w.hosts[rank].IP})
	if err := w.spawn(rank, append(slices.Clone(w.o.Self), string(args))...); err != nil {
		return err
	}
	addr, err := w.ranks[rank].next("ready")
	w.ranks[rank].addr = strings.Join(addr, "")
	return err
}

func (w *weightsRun) stop() {
	for _, r := range w.ranks {
		if r != nil {
			r.Signal(syscall.SIGKILL)
			<-r.Done()
		}
	}
}

func (w *weightsRun) sent() (total uint64) {
	for _, h := range w.hosts {
		n, _ := h.Sent()
		total += n
	}
	return total
}

// tellAll sends a command to all ranks, unless it is empty, and returns the rest of each one's next line that begins with word.
func tellAll(ranks []*worker, order, word string) (answers []string, err error) {
	for _, r := range ranks {
		if order != "" {
			_ = r.Tell("%s", order) // if the process has exited, next reports that below
		}
	}
	for _, r := range ranks {
		rest, err := r.next(word)
		if err != nil {
			return nil, err
		}
		answers = append(answers, strings.Join(rest, " "))
	}
	return answers, nil
}

// update changes percent of the elements, and times their delivery to the workers. If kill is not 0, the first worker is killed that long
// after it has begun, and is restarted afterwards.
func (w *weightsRun) update(percent int, kill time.Duration) (took time.Duration, err error) {
	step := func(ranks []*worker, order, word string) (answers []string) {
		if err == nil {
			answers, err = tellAll(ranks, order, word)
		}
		return answers
	}
	w.version++
	trainer, workers, update := w.ranks[:1], w.ranks[1:], fmt.Sprint("update ", w.version, " ", w.ranks[0].addr)
	step(trainer, fmt.Sprint("train ", percent), "done")
	began := time.Now()
	step(trainer, fmt.Sprint("publish ", w.version), "done")
	victim := workers[0]
	if kill > 0 {
		step(workers[:1], update, "begun") // start the victim first, so that all others fetch through it
		defer time.AfterFunc(kill, func() { victim.Signal(syscall.SIGKILL) }).Stop()
		workers = workers[1:]
	}
	step(workers, update, "done")
	took = time.Since(began)
	if kill > 0 && err == nil {
		victim.Signal(syscall.SIGKILL)
		<-victim.Done()
		err = w.start(1)
		step(w.ranks[1:2], update, "done")
	}
	if sums := step(w.ranks, "sum", "done"); len(slices.Compact(sums)) > 1 {
		w.result.violate("a worker has other bits than the trainer in version %d", w.version)
	}
	return took, err
}

func (w *weightsRun) gloo() (time.Duration, error) {
	w.line.Say("weights: starting gloo")
	dir, err := os.MkdirTemp("", "serry-bench-")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)
	for rank := range w.ranks {
		args := []string{strconv.Itoa(rank), strconv.Itoa(len(w.ranks)), filepath.Join(dir, "store"), fmt.Sprint(w.Bytes)}
		if err := w.spawn(rank, append([]string{w.Python, "-c", glooBroadcast}, args...)...); err != nil {
			return 0, err
		}
	}
	if _, err := tellAll(w.ranks, "", "ready"); err != nil {
		return 0, err
	}
	return w.measure("dist.broadcast on gloo", func() (time.Duration, error) {
		began := time.Now()
		_, err := tellAll(w.ranks, "broadcast", "done")
		return time.Since(began), err
	})
}
