// Command demo serves a language model with expert parallelism over worker processes, kills two of them while they generate text, and shows
// that all answers stay bit-identical.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/kvstore"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/serve"

	"github.com/spf13/cobra"
)

// errDiffers means that the workers' answers differ from the single-process reference. The demo then exits with code 3.
var errDiffers = errors.New("the answers are NOT identical to those of a single process")

func main() { os.Exit(run(os.Args[1:], os.Stdout, os.Stderr)) }

// options holds the command-line flags.
type options struct {
	ranks, prompts, maxTokens, replicas, flip int
	given                                     func(flag string) bool
	out, weights, model, links                string
	patience                                  time.Duration
	sampling                                  serve.Sampling
	noKill, plain, json                       bool
}

// grace is how long the demo may take to end after a signal.
const grace = 5 * time.Second

// stopped is the error for a run that a signal has interrupted.
type stopped struct{ sig syscall.Signal }

func (s stopped) Error() string { return "stopped by " + s.sig.String() }

// run runs the command and returns its exit code: 0 for success, 1 for an error, 2 for bad usage, 3 if the answers are not identical, or
// 128 plus the number of the signal that interrupted it.
func run(args []string, stdout, stderr io.Writer) int {
	ctx, stop := context.WithCancelCause(context.Background())
	defer stop(nil)
	returned := make(chan struct{})
	defer close(returned)
	sigs := make(chan os.Signal, 1)
	signal.Notify(sigs, syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer signal.Stop(sigs)
	go func() {
		select {
		case s := <-sigs:
			sig := s.(syscall.Signal)
			stop(stopped{sig}) // this kills all workers
			select {
			case <-returned:
			case <-time.After(grace): // the demo is probably blocked on output that is not being read
				os.Exit(128 + int(sig))
			}
		case <-returned:
		}
	}()
	usage := true
	err := command(stdout, stderr, args, &usage, func(o options) error { return demo(ctx, o, stdout, stderr) },
		func(job string) error { return worker(ctx, job) })
	if err == nil {
		return 0
	}
	var s stopped
	if cause := context.Cause(ctx); errors.As(cause, &s) {
		err = s
	}
	fmt.Fprintln(stderr, "demo:", err)
	switch {
	case errors.As(err, &s):
		return 128 + int(s.sig)
	case usage:
		return 2
	case errors.Is(err, errDiffers):
		return 3
	}
	return 1
}

// command parses the command line, and calls demo or, in a worker process, worker. It sets *usage to false once the arguments have proved
// valid.
func command(stdout, stderr io.Writer, args []string, usage *bool, demo func(options) error, worker func(string) error) error {
	var o options
	cmd := &cobra.Command{
		Use:           "demo",
		Short:         "Serve a mixture-of-experts model while workers are killed, and check that the output is bit-identical",
		Args:          cobra.NoArgs,
		SilenceErrors: true,
		SilenceUsage:  true,
		RunE: func(*cobra.Command, []string) error {
			if err := o.check(); err != nil {
				return err
			}
			*usage = false
			return demo(o)
		},
	}
	f := cmd.Flags()
	o.given = f.Changed
	f.IntVarP(&o.ranks, "ranks", "n", 4, "worker processes, 1 to 16; with fewer than 3, none is killed")
	f.IntVar(&o.prompts, "prompts", len(prompts), fmt.Sprintf("prompts to answer, 1 to %d; %d for a Hugging Face model", len(prompts), chatPrompts))
	f.IntVar(&o.maxTokens, "max", 400, fmt.Sprintf("tokens to generate for each prompt; %d for a Hugging Face model", chatMax))
	f.IntVar(&o.replicas, "replicas", 2, "replicas of each expert; with 1, a kill loses experts and the answers differ")
	f.Float64Var(&o.sampling.Temperature, "temperature", 0.7, "sampling temperature; 0 is greedy")
	f.IntVar(&o.sampling.TopK, "top-k", 40, "sample from this many of the likeliest tokens; 0 means all")
	f.Uint64Var(&o.sampling.Seed, "seed", 1, "sampling seed")
	f.IntVar(&o.flip, "flip", -1, "flip one bit in this rank's weights, to show that the comparison detects it; -1 means none")
	f.StringVar(&o.out, "out", "out/demo", "folder for report.json, answers.txt, timeline.svg, timeline.png")
	f.StringVar(&o.weights, "weights", llm.Embedded, "weight file of the byte-level model")
	f.StringVar(&o.model, "model", "", "a Hugging Face model name or folder to serve instead, with chat prompts")
	f.StringVar(&o.links, "links", "auto", "auto (shared memory on one host) or tcp")
	f.DurationVar(&o.patience, "patience", 20*time.Second, "give up after this long without progress; 2m for a Hugging Face model")
	f.BoolVar(&o.noKill, "no-kill", false, "do not kill any worker")
	f.BoolVar(&o.plain, "plain", false, "print lines instead of redrawing the screen (the default without a terminal)")
	f.BoolVar(&o.json, "json", false, "print only the JSON report on stdout, and progress on stderr")
	cmd.AddCommand(&cobra.Command{
		Use: "worker JOB", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, a []string) error { *usage = false; return worker(a[0]) },
	})
	cmd.CompletionOptions.DisableDefaultCmd = true
	cmd.SetHelpCommand(&cobra.Command{Hidden: true})
	cmd.SetArgs(args)
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)
	return cmd.Execute()
}

func (o *options) check() error {
	switch {
	case o.ranks < 1 || o.ranks > 16:
		return fmt.Errorf("--ranks is %d, want 1 to 16", o.ranks)
	case o.prompts < 1 || o.prompts > len(prompts):
		return fmt.Errorf("--prompts is %d, want 1 to %d", o.prompts, len(prompts))
	case o.maxTokens < 1:
		return fmt.Errorf("--max is %d, want at least 1", o.maxTokens)
	case o.replicas < 1 || o.replicas > 16:
		return fmt.Errorf("--replicas is %d, want 1 to 16", o.replicas)
	case o.flip < -1 || o.flip >= o.ranks:
		return fmt.Errorf("--flip is %d, want a rank, 0 to %d, or -1", o.flip, o.ranks-1)
	case !(o.sampling.Temperature >= 0 && o.sampling.Temperature < 1000):
		return fmt.Errorf("--temperature is %v, want 0 or more", o.sampling.Temperature)
	case o.sampling.TopK < 0:
		return fmt.Errorf("--top-k is %d, want 0 or more", o.sampling.TopK)
	case o.patience < time.Second:
		return fmt.Errorf("--patience is %v, want at least a second", o.patience)
	case o.links != "auto" && o.links != "tcp":
		return fmt.Errorf("--links is %q, want auto or tcp", o.links)
	case o.model != "" && o.given("weights"):
		return errors.New("--model and --weights both name a model; give one of them")
	case o.ranks < 3:
		o.noKill = true
	}
	o.replicas = min(o.replicas, o.ranks)
	return nil
}

// demo computes the reference answers in this process, runs the workers, and writes the report and the other result files.
func demo(ctx context.Context, o options, stdout, stderr io.Writer) error {
	show := stdout
	if o.json {
		show = stderr
	}
	res, err := newResults(o.out)
	if err != nil {
		return err
	}
	l, err := newWorkload(ctx, &o, stderr)
	if err != nil {
		return err
	}
	if err := l.answer(ctx, o, show); err != nil {
		return err
	}
	debug.FreeOSMemory() // return the memory of the reference model, which the workers will need
	fmt.Fprintf(show, "%d processes: every expert on %d of them, %s links\n", o.ranks, o.replicas, o.links)
	s := newScreen(show, o.plain)
	defer s.close()
	w := l.watcher(s, o.ranks)
	kills, rejoins, err := runWorkers(ctx, o, l, w)
	s.close()
	if err != nil {
		return err
	}
	r := w.report(o, kills, rejoins)
	r.Model = l.digest
	written := res.write(w, r)
	var text bytes.Buffer
	if o.json {
		e := json.NewEncoder(&text)
		e.SetIndent("", "  ")
		err = e.Encode(r)
	} else {
		w.summary(&text, r, o.out)
	}
	if err == nil {
		_, err = stdout.Write(text.Bytes())
	}
	return errors.Join(r.verdict(), written, err)
}

// runWorkers starts the KV store and the workers, carries out the planned kills, and returns when all prompts are answered.
func runWorkers(ctx context.Context, o options, l *workload, w *watcher) (kills []*kill, rejoins []rejoin, err error) {
	store, err := kvstore.StartHost(ctx, l.storeBytes, o.links)
	if err != nil {
		return nil, nil, err
	}
	defer store.Close()
	l.job.Batch.KVStore = store.MasterAddr()
	c, err := startCluster(ctx, o, l.job, store.Env, w)
	if err != nil {
		return nil, nil, err
	}
	defer c.close()
	stop := w.startUpdates()
	defer stop()
	if !o.noKill {
		if err := c.runKills(); err != nil {
			return nil, nil, err
		}
	}
	if err := c.finish(); err != nil {
		return nil, nil, err
	}
	return c.kills, c.rejoins, nil
}

func mib(n int64) float64 { return float64(n) / (1 << 20) }
