package bench

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	// servedName is the model's name in the API of both servers.
	servedName = "bench"

	// serverStartTimeout is how long a server may be silent before it is ready. A download prints its progress.
	serverStartTimeout = 10 * time.Minute
	serverStopTimeout  = 20 * time.Second
)

// serverProcess is a model server and its children, in a process group of their own.
type serverProcess struct {
	name   string
	cmd    *exec.Cmd
	log    *logTail
	exited chan struct{}
}

// logTail keeps the end of a process's output, and passes it on until it is muted.
type logTail struct {
	mu      sync.Mutex
	echo    io.Writer // may be nil
	text    []byte
	written time.Time
}

func (l *logTail) Write(p []byte) (int, error) {
	const keep = 4 << 10
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.echo != nil {
		_, _ = l.echo.Write(p)
	}
	l.text, l.written = append(l.text, p...), time.Now()
	l.text = l.text[max(0, len(l.text)-keep):]
	return len(p), nil
}

func (l *logTail) mute() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.echo = nil
}

func (l *logTail) last() (text string, written time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.TrimSpace(string(l.text)), l.written
}

// startServerProcess sends stderr, and stdout unless cmd has one, to the log.
func startServerProcess(name string, cmd *exec.Cmd, echo io.Writer) (*serverProcess, error) {
	p := &serverProcess{name: name, cmd: cmd, log: &logTail{echo: echo, written: time.Now()}, exited: make(chan struct{})}
	if cmd.Stderr = p.log; cmd.Stdout == nil {
		cmd.Stdout = p.log
	}
	cmd.SysProcAttr, cmd.WaitDelay = serverAttributes(), time.Second
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("starting %s: %w", name, err)
	}
	go func() {
		_ = cmd.Wait() // ProcessState has the outcome
		close(p.exited)
	}()
	return p, nil
}

func (p *serverProcess) stop() {
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	select {
	case <-p.exited:
	case <-time.After(serverStopTimeout):
	}
	_ = syscall.Kill(-p.cmd.Process.Pid, syscall.SIGKILL) // what is left of its group
	<-p.exited
}

// explain adds the server's name and its last output to an error.
func (p *serverProcess) explain(err error) error {
	if text, _ := p.log.last(); text != "" {
		return fmt.Errorf("%s: %w; its last output:\n%s", p.name, err, text)
	}
	return fmt.Errorf("%s: %w", p.name, err)
}

// await polls a condition. The timeout starts anew whenever the server prints something.
func (p *serverProcess) await(ctx context.Context, what string, done func() bool) error {
	for began := time.Now(); !done(); {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-p.exited:
			return fmt.Errorf("exited (%v) while the benchmark waited for %s", p.cmd.ProcessState, what)
		case <-time.After(100 * time.Millisecond):
		}
		if _, written := p.log.last(); min(time.Since(began), time.Since(written)) > serverStartTimeout {
			return fmt.Errorf("no progress for %v while waiting for %s", serverStartTimeout, what)
		}
	}
	return nil
}

// serryServer is examples/moe/cmd/serve, with what its --json events have said.
type serryServer struct {
	*serverProcess
	workers int

	mu    sync.Mutex
	url   string
	pids  map[int]int           // of the workers that serve, by rank
	steps map[string]serverStep // by the logits hash of each token that a step sampled

	timed     []timedStep
	streaming bool // the latest step has left a stream open
	repaired  time.Time
}

type serverStep struct {
	rows  int
	epoch uint64
}

// startSerry returns when all workers serve.
func startSerry(ctx context.Context, o Options, cfg ServingConfig, workers int, flags ...string) (*serryServer, error) {
	events, w, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer w.Close()
	cmd := exec.Command(cfg.Server, "--model="+cfg.Model, "--served-model-name", servedName, "--workers", strconv.Itoa(workers),
		"--host", "127.0.0.1", "--port", "0", "--json")
	cmd.Args, cmd.Stdout = append(cmd.Args, flags...), w
	s := &serryServer{workers: workers, pids: map[int]int{}, steps: map[string]serverStep{}}
	go func() {
		defer events.Close()
		s.readEvents(events)
	}()
	if s.serverProcess, err = startServerProcess("the server", cmd, o.Progress); err != nil {
		return nil, err
	}
	if err := s.awaitWorkers(ctx); err != nil {
		s.stop()
		return nil, s.explain(err)
	}
	s.log.mute() // the progress of a download was worth showing
	return s, nil
}

func (s *serryServer) readEvents(r io.Reader) {
	lines := bufio.NewScanner(r)
	lines.Buffer(nil, 16<<20)
	for lines.Scan() {
		var e struct {
			Event, URL      string
			Rank, PID, Rows int
			Epoch           uint64
			Time            time.Time
			Millis          float64 `json:"duration_ms"`
			Tokens          []struct{ Hash, Finish uint64 }
		}
		if json.Unmarshal(lines.Bytes(), &e) != nil {
			continue
		}
		s.mu.Lock()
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
		s.mu.Unlock()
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
				if !ok && i == len(tokens)-1 { // events come in order; an earlier one may have been dropped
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
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, nil, err
	}
	address := l.Addr().(*net.TCPAddr)
	l.Close()
	args := []string{"serve", cfg.Model, "--served-model-name", servedName, "--host", "127.0.0.1", "--port", strconv.Itoa(address.Port),
		"--max-model-len", "4096", "--kv-cache-memory-bytes", strconv.Itoa(2 << 30), "--no-enable-prefix-caching"}
	cmd := exec.Command(cfg.vllmBinary(), append(args, strings.Fields(cfg.VLLMArgs)...)...)
	// vLLM's own choice would reserve a core for its front end. Of equal variables the last one counts, so the user's win.
	cmd.Env = append([]string{"VLLM_CPU_OMP_THREADS_BIND=" + allowedCores(), "VLLM_HOST_IP=127.0.0.1", "GLOO_SOCKET_IFNAME=lo",
		"VLLM_NO_USAGE_STATS=1", "HF_HUB_DISABLE_TELEMETRY=1"}, os.Environ()...)
	p, err := startServerProcess("vLLM", cmd, nil)
	if err != nil {
		return nil, nil, err
	}
	client, began := newServingClient("http://"+address.String()), time.Now()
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
