// Command serve runs a mixture-of-experts model in worker processes behind an OpenAI-compatible HTTP server. Open streams
// continue with the same text when a worker is killed.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/examples/moe/internal/cluster"
	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/page"
	"github.com/serry-project/serry/examples/moe/internal/source"

	"github.com/spf13/cobra"
)

const defaultModel = "ibm-granite/granite-3.1-1b-a400m-instruct"

// shutdownTimeout is how long clients get to read their last error when the server ends.
const shutdownTimeout = 2 * time.Second

// options holds the command-line flags.
type options struct {
	model, name, host, links                   string
	port, workers, replicas, rows, prefillRows int
	slots, rebalanceEvery                      int
	kvMemory, kvStoreMemory, copyRate          byteSize
	stallTimeout, drainTimeout                 time.Duration
	json, noReplace, noKVStore                 bool
}

// stopped is the error for a server that a signal has stopped.
type stopped struct{ sig syscall.Signal }

func (s stopped) Error() string { return "the server was stopped by a signal (" + s.sig.String() + ")" }

func main() { os.Exit(run(os.Args[1:], os.Stdout, os.Stderr)) }

// run returns the exit code.
func run(args []string, stdout, stderr io.Writer) int {
	o := options{kvMemory: 1 << 30, copyRate: elastic.DefaultBytesPerSecond}
	usage := true
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Serve a MoE model over OpenAI's API, from workers that can be killed",
		Long: `Serve a mixture-of-experts model over OpenAI's API. If a worker is killed, open streams continue with the same
text, the others restore its replicas, and a replacement joins. The page at / has a chat and shows the
workers; GET /health lists their process ids. After SIGTERM the server closes its port and lets open requests finish.

Exit codes: 1 an error, 2 bad usage, 130 SIGINT, 143 SIGTERM.`,
		Args: cobra.NoArgs, SilenceErrors: true, SilenceUsage: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := o.check(); err != nil {
				return err
			}
			usage = false
			ctx, stop := untilSignal(cmd.Context())
			defer stop()
			err := serve(ctx, o, stdout, stderr)
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			return err
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.model, "model", defaultModel, `a Hugging Face model name, a model folder, or "embedded" for the built-in byte model`)
	f.StringVar(&o.name, "served-model-name", "", "the model's name in the API (default: the value of --model)")
	f.IntVarP(&o.workers, "workers", "n", 4, "worker processes, 1 to 16")
	f.IntVar(&o.replicas, "replicas", 2, "workers that hold each expert; streams pause when all of them are dead")
	f.IntVar(&o.slots, "slots", 0, "experts of each layer that a worker may hold (default: enough to restore all replicas after one loss)")
	f.Var(&o.copyRate, "copy-rate", "bytes of experts that a worker may fetch from the others in a second (1GB is 10^9 bytes, 1G and 1GiB are 2^30)")
	f.IntVar(&o.rebalanceEvery, "rebalance-every", elastic.DefaultRebalanceEvery, "steps between two checks of the experts' loads; 0 checks only when workers die or join")
	f.BoolVar(&o.noReplace, "no-replace", false, "start no replacement for a dead worker while any other is left")
	f.StringVar(&o.host, "host", "127.0.0.1", "address to listen on; the server has no authentication")
	f.IntVar(&o.port, "port", 8000, "port to listen on; 0 picks a free one")
	f.Var(&o.kvMemory, "kv-memory", "KV cache limit of each worker, beyond which requests queue (1GB is 10^9 bytes, 1G and 1GiB are 2^30)")
	f.Var(&o.kvStoreMemory, "kv-store-memory", "memory for copies of the KV caches, from which a dead worker's requests resume (1GB is 10^9 bytes; default: enough for all caches)")
	f.BoolVar(&o.noKVStore, "no-kv-store", false, "keep no copies of the KV caches, and prefill a dead worker's requests again")
	f.IntVar(&o.rows, "rows", 256, "tokens that a worker computes in one step; longer prompts are prefilled in chunks")
	f.IntVar(&o.prefillRows, "prefill-rows", 32, "of --rows, those for prompts and lost KV caches while other requests are decoding")
	f.IntVar(&o.prefillRows, "replay-rows", 32, "another name for --prefill-rows")
	f.Lookup("replay-rows").Hidden = true
	f.StringVar(&o.links, "links", "auto", "auto (shared memory) or tcp")
	f.DurationVar(&o.stallTimeout, "stall-timeout", 2*time.Minute, "fail open requests when no step completes for this long")
	f.DurationVar(&o.drainTimeout, "drain-timeout", 25*time.Second, "after SIGTERM, how long open requests may take to finish")
	f.BoolVar(&o.json, "json", false, "print events to stdout as JSON lines, including every step")
	cmd.AddCommand(&cobra.Command{
		Use: "worker JOB", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, a []string) error { usage = false; return cluster.Worker(cmd.Context(), a[0]) },
	})
	cmd.CompletionOptions.DisableDefaultCmd = true
	cmd.SetHelpCommand(&cobra.Command{Hidden: true})
	cmd.SetArgs(args)
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)
	err := cmd.Execute()
	if err == nil {
		return 0
	}
	fmt.Fprintln(stderr, "serve:", err)
	var s stopped
	switch {
	case errors.As(err, &s):
		return 128 + int(s.sig)
	case usage:
		return 2
	case errors.Is(err, cluster.ErrCannotLoad):
		return cluster.ExitCannotLoad
	}
	return 1
}

// untilSignal returns a context that the first signal ends. A second signal ends the process at once.
func untilSignal(parent context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(parent)
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	go func() {
		defer signal.Stop(signals)
		select {
		case s := <-signals:
			cancel(stopped{s.(syscall.Signal)})
		case <-ctx.Done():
		}
	}()
	return ctx, func() { cancel(nil) }
}

func (o *options) check() error {
	switch {
	case o.model == "":
		return errors.New("--model is empty, want a Hugging Face model name or a folder")
	case o.host == "":
		return errors.New("--host is empty, want an address; 0.0.0.0 listens on all interfaces")
	case o.workers < 1 || o.workers > 16:
		return fmt.Errorf("--workers is %d, want 1 to 16", o.workers)
	case o.replicas < 1 || o.replicas > 16:
		return fmt.Errorf("--replicas is %d, want 1 to 16", o.replicas)
	case o.slots < 0:
		return fmt.Errorf("--slots is %d, want a number of experts, or 0 for the default", o.slots)
	case o.rebalanceEvery < 0:
		return fmt.Errorf("--rebalance-every is %d, want a number of steps, or 0", o.rebalanceEvery)
	case o.port < 0 || o.port > 65535:
		return fmt.Errorf("--port is %d, want 0 to 65535", o.port)
	case o.rows < 1 || o.rows > 8192:
		return fmt.Errorf("--rows is %d, want 1 to 8192", o.rows)
	case o.prefillRows < 1:
		return fmt.Errorf("--prefill-rows is %d, want at least 1", o.prefillRows)
	case o.links != "auto" && o.links != "tcp":
		return fmt.Errorf("--links is %q, want auto or tcp", o.links)
	case o.noKVStore && o.kvStoreMemory > 0:
		return errors.New("--no-kv-store and --kv-store-memory contradict each other; give one of them")
	case o.drainTimeout < 0:
		return fmt.Errorf("--drain-timeout is %v, want a duration, or 0", o.drainTimeout)
	case o.stallTimeout < time.Second:
		return fmt.Errorf("--stall-timeout is %v, want at least 1s", o.stallTimeout)
	}
	if o.name == "" {
		o.name = o.model
	}
	if o.noKVStore {
		o.kvStoreMemory = -1
	}
	o.replicas = min(o.replicas, o.workers)
	return nil
}

// serve runs until ctx ends or an error occurs. All workers have ended when it returns.
func serve(ctx context.Context, o options, stdout, stderr io.Writer) error {
	// Listen first, so that a port that is in use is reported before the model is downloaded.
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(strings.Trim(o.host, "[]"), strconv.Itoa(o.port)))
	if err != nil {
		return fmt.Errorf("%w; choose another --host or --port (0 picks a free port)", err)
	}
	var handler atomic.Pointer[http.Handler]
	handler.Store(new(openai.Unavailable("the server is downloading or opening the model")))
	server := openai.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { (*handler.Load()).ServeHTTP(w, r) }))
	defer server.Close()
	defer shutDown(server, shutdownTimeout)
	// The workers outlive ctx while the server drains.
	working, stop := context.WithCancelCause(context.WithoutCancel(ctx))
	defer stop(nil)
	go func() {
		if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
			stop(err)
		}
	}()
	model, err := source.Open(ctx, o.model, stderr)
	if err != nil {
		return err
	}
	out := newPrinter(stdout, stderr, o.json, listener.Addr().String())
	defer out.close()
	history := new(page.History)
	onEvent := func(e cluster.Event) {
		out.event(e)
		history.Record(e)
	}
	c, err := cluster.New(cluster.Config{
		Model: model, Workers: o.workers, Replicas: o.replicas, Links: o.links, Rows: o.rows, PrefillRows: o.prefillRows,
		KVBytes: int64(o.kvMemory), KVStoreBytes: int64(o.kvStoreMemory), StallTimeout: o.stallTimeout, OnEvent: onEvent,
		Slots: o.slots, CopyBytesPerSecond: int64(o.copyRate), RebalanceEvery: cmp.Or(o.rebalanceEvery, -1), NoReplace: o.noReplace,
	})
	if err != nil {
		return err
	}
	api := openai.NewHandler(c, model.Tokenizer, openai.Model{Name: o.name, Context: c.Context(), Vocab: model.Vocab})
	handler.Store(new(page.NewHandler(o.name, c, history, api)))
	out.listening(o, c.Context(), model.Context-len(model.Start))
	ended := make(chan error, 1)
	go func() { ended <- c.Run(working) }()
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
	}
	if errors.Is(context.Cause(ctx), stopped{syscall.SIGTERM}) {
		text := fmt.Sprintf("stopping: open requests have %v to finish; a second signal ends them at once", o.drainTimeout)
		out.event(cluster.Event{Kind: "draining", Time: time.Now(), Message: text})
		shutDown(server, o.drainTimeout)
	}
	stop(context.Cause(ctx))
	return <-ended
}

// shutDown closes the server's port, and waits for its open requests up to the timeout. It leaves the remaining ones open.
func shutDown(server *http.Server, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	_ = server.Shutdown(ctx) // the error only reports that the timeout has passed
}
