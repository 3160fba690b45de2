package bench

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
)

const (
	// servedName is the model's name in the API of both servers.
	servedName = "bench"

	// serverStartTimeout is how long a server may be silent before it is ready. A download prints its progress.
	serverStartTimeout = 10 * time.Minute
	serverStopTimeout  = 20 * time.Second
)

// serverProcess is a server and its children, in a process group of their own.
type serverProcess struct {
	*harness.Proc
	echo   io.Writer // gets its stderr during await; may be nil
	echoed int       // the bytes of its stderr that have been echoed
}

func startServerProcess(name string, cmd *exec.Cmd, echo io.Writer) (*serverProcess, error) {
	cmd.SysProcAttr, cmd.WaitDelay = serverAttributes(), time.Second
	p, err := harness.Spawn(name, cmd)
	if err != nil {
		return nil, err
	}
	return &serverProcess{Proc: p, echo: echo}, nil
}

func (p *serverProcess) stop() {
	p.Signal(syscall.SIGTERM)
	_, _ = p.Wait(serverStopTimeout)
	_ = syscall.Kill(-p.Pid(), syscall.SIGKILL) // kill any children that remain in its process group
	_, _ = p.Wait(serverStopTimeout)
}

// explain adds the server's name and its last output to an error.
func (p *serverProcess) explain(err error) error {
	text := strings.TrimSpace(lastLines(strings.Join(p.Lines(), "\n")) + "\n" + lastLines(p.Stderr()))
	return fmt.Errorf("%s: %w%s", p.Name, err, optional(text != "", "; its last output:\n%s", text))
}

// await polls a condition. The timeout starts anew whenever the server logs something.
func (p *serverProcess) await(ctx context.Context, what string, done func() bool) error {
	for active := time.Now(); !done(); {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-p.Done():
			status, _ := p.Wait(time.Second)
			return fmt.Errorf("exited (status %d) while the benchmark waited for %s", status, what)
		case <-time.After(100 * time.Millisecond):
		}
		if log := p.Stderr(); len(log) > p.echoed {
			_, _ = io.WriteString(cmp.Or(p.echo, io.Discard), log[p.echoed:])
			p.echoed, active = len(log), time.Now()
		}
		if time.Since(active) > serverStartTimeout {
			return fmt.Errorf("no progress for %v while waiting for %s", serverStartTimeout, what)
		}
	}
	return nil
}

// serryServer is a running examples/moe/cmd/serve, with the state that its --json events have reported.
type serryServer struct {
	*serverProcess
	workers int

	mu    sync.Mutex
	url   string
	pids  map[int]int           // the workers that are serving, by rank
	steps map[string]serverStep // keyed by the logits hash of each token that a step sampled

	timed     []timedStep
	streaming bool // the latest step has left a stream open
	repaired  time.Time
}

// serverStep is the size and the epoch of one step of the server.
type serverStep struct {
	rows  int
	epoch uint64
}

// startSerry starts serry's model server, and returns when all its workers are serving.
func startSerry(ctx context.Context, o Options, cfg ServingConfig, workers int, flags ...string) (*serryServer, error) {
	cmd := exec.Command(cfg.Server, "--model="+cfg.Model, "--served-model-name", servedName, "--workers", strconv.Itoa(workers),
		"--host", "127.0.0.1", "--port", "0", "--json")
	cmd.Args = append(cmd.Args, flags...)
	p, err := startServerProcess("the server", cmd, o.Progress)
	if err != nil {
		return nil, err
	}
	s := &serryServer{serverProcess: p, workers: workers, pids: map[int]int{}, steps: map[string]serverStep{}}
	go p.Follow(s.readEvent)
	if err := s.awaitWorkers(ctx); err != nil {
		s.stop()
		return nil, s.explain(err)
	}
	s.echo = nil // its stderr was echoed only to show the progress of a download
	return s, nil
}

func (s *serryServer) readEvent(line string) {
	var e struct {
		Event, URL      string
		Rank, PID, Rows int
		Epoch           uint64
		Time            time.Time
		Millis          float64 `json:"duration_ms"`
		Tokens          []struct{ Hash, Finish uint64 }
	}
	if json.Unmarshal([]byte(line), &e) != nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch e.Event {
	case "ready":
		s.url = e.URL
	case "worker_ready":
		s.pids[e.Rank] = e.PID
	case "worker_exited":
		if s.pids[e.Rank] == e.PID {
			delete(s.pids, e.Rank)
		}
	case "repaired":
		s.repaired = e.Time
	case "step":
		step := timedStep{e.Time, time.Duration(e.Millis * 1e6), e.Rows}
		if n := len(s.timed); n > 0 && s.streaming {
			step.took = e.Time.Sub(s.timed[n-1].end)
		}
		s.timed, s.streaming = append(s.timed, step), false
		for _, t := range e.Tokens {
			s.streaming = s.streaming || t.Finish == 0
			s.steps[fmt.Sprintf("%016x", t.Hash)] = serverStep{e.Rows, e.Epoch}
		}
	}
}

func (s *serryServer) awaitWorkers(ctx context.Context) error {
	return s.await(ctx, "all workers to serve", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.url != "" && len(s.pids) == s.workers
	})
}

// awaitPlacement waits until no expert is being copied.
func (s *serryServer) awaitPlacement(ctx context.Context) error {
	client := s.client()
	return s.await(ctx, "the experts to be copied", func() bool { return client.settled(ctx) })
}

// takeSteps returns the steps since the previous call.
func (s *serryServer) takeSteps() (steps []timedStep) {
	s.mu.Lock()
	defer s.mu.Unlock()
	steps, s.timed = s.timed, nil
	return steps
}

// repairedAt returns when the server last regained the ability to survive a failure; zero if it never has.
func (s *serryServer) repairedAt() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.repaired
}

func (s *serryServer) client() *servingClient {
	s.mu.Lock()
	defer s.mu.Unlock()
	return newServingClient(s.url)
}

// kill sends SIGKILL to a worker, and returns the time just before.
func (s *serryServer) kill(rank int) (time.Time, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	pid := s.pids[rank]
	if pid <= 0 {
		return time.Time{}, fmt.Errorf("rank %d died before it was killed", rank)
	}
	delete(s.pids, rank)
	return time.Now(), syscall.Kill(pid, syscall.SIGKILL)
}

// attachSteps gives each token the step that sampled it. It then forgets all steps, since the next run repeats the hashes.
func (s *serryServer) attachSteps(ctx context.Context, streams [][]streamedToken) error {
	return s.await(ctx, "its step events", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, tokens := range streams {
			for i := range tokens {
				step, ok := s.steps[tokens[i].Hash]
				if !ok && i == len(tokens)-1 { // events come in order, so wait only for the last; earlier ones may have been dropped
					return false
				}
				tokens[i].step = step
			}
		}
		clear(s.steps)
		return true
	})
}

// startVLLM starts vLLM on all cores that this process may use, and returns when it is healthy.
func startVLLM(ctx context.Context, cfg ServingConfig, waiting func(time.Duration)) (*serverProcess, *servingClient, error) {
	port, err := loopbackPort()
	if err != nil {
		return nil, nil, err
	}
	args := []string{"serve", cfg.Model, "--served-model-name", servedName, "--host", "127.0.0.1", "--port", port,
		"--max-model-len", "4096", "--kv-cache-memory-bytes", strconv.Itoa(2 << 30), "--no-enable-prefix-caching"}
	cmd := exec.Command(cfg.vllmBinary(), append(args, strings.Fields(cfg.VLLMArgs)...)...)
	// By default vLLM would reserve a core for its front end. The user's environment comes last, so it overrides these values.
	cmd.Env = append([]string{"VLLM_CPU_OMP_THREADS_BIND=" + allowedCores(), "VLLM_HOST_IP=127.0.0.1", "GLOO_SOCKET_IFNAME=lo",
		"VLLM_NO_USAGE_STATS=1", "HF_HUB_DISABLE_TELEMETRY=1"}, os.Environ()...)
	p, err := startServerProcess("vLLM", cmd, nil)
	if err != nil {
		return nil, nil, err
	}
	client, began := newServingClient("http://127.0.0.1:"+port), time.Now()
	err = p.await(ctx, "/health", func() bool {
		waiting(time.Since(began))
		return client.healthy(ctx)
	})
	if err != nil {
		p.stop()
		return nil, nil, p.explain(err)
	}
	return p, client, nil
}
