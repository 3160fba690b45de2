package main

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/mockengine"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// byHand starts one rank without a launcher.
func byHand(t *testing.T, env, do string) (*exec.Cmd, *output) {
	cmd, out := exec.Command(self(t), "--as", "rank", do), &output{}
	cmd.Env = append(os.Environ(), strings.Fields(env)...)
	cmd.Stdout, cmd.Stderr = out, out
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	return cmd, out
}

func serveStore(t *testing.T) string {
	server, err := rendezvous.Listen(t.Context(), "127.0.0.1:0", nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = server.Close() })
	return server.URL()
}

// A rank that fails for good before it joins ends the run: the others could only wait for their timeout.
func TestRankFailsBeforeJoining(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	cmd, out := process(t, args("run -n 2", ranks(t, "exit=5@1", "world=go")))
	require.Equal(t, 5, exitCodeOf(t, cmd, out), out)
	require.Contains(t, out.String(), "stopping all ranks: a rank ended before it joined")
}

// timeout(1) signals its child and then the child's process group.
func TestDoubledSignalKeepsGrace(t *testing.T) {
	s := catch()
	defer s.release()
	s.take(syscall.SIGTERM)
	s.take(syscall.SIGTERM)
	require.Len(t, s.all, 1)
	s.last = s.last.Add(-duplicateWindow(syscall.SIGTERM))
	s.take(syscall.SIGTERM)
	require.Len(t, s.all, 2, "a later signal does skip the grace period")
}

func TestDoubledSignalKeepsAServersGrace(t *testing.T) {
	s := catchForServer()
	defer s.release()
	begun := time.Now()
	s.take(syscall.SIGTERM)
	s.take(syscall.SIGTERM)
	require.True(t, len(s.all) == 1 || time.Since(begun) >= shortWindow)
}

func TestSecondSIGTERMStopsAServer(t *testing.T) {
	t.Parallel()
	signalTwice := func(cmd *exec.Cmd, out *output) {
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		out.await(t, "a second signal", 1)
		time.Sleep(shortWindow)
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		require.Zero(t, exitCodeOf(t, cmd, out), out)
	}
	engine := httptest.NewServer(&mockengine.Engine{Role: policy.Plain, Interval: time.Second})
	t.Cleanup(engine.Close)
	proxy, out := process(t, args("proxy --port 0 --grace 1h --instance", engine.URL))
	out.await(t, "instance is ready", 1)
	url, _, _ := strings.Cut(out.String(), "\n")
	response, err := http.Post(url+"/v1/completions", "", strings.NewReader(`{"prompt":"a","stream":true,"max_tokens":1000}`))
	require.NoError(t, err)
	defer response.Body.Close()
	signalTwice(proxy, out)
	require.Contains(t, out.String(), "ending the unfinished requests")

	p := &testPool{t: t}
	p.startMaster("--listen", freePort(t), "--dir", t.TempDir())
	owner, out := p.serve("--memory 32MiB --grace 1h") // its drain waits for a replacement
	p.store(0, "value", "put key")
	signalTwice(owner, out)
	require.Contains(t, out.String(), "context canceled")
}

func TestStatusOfLauncher(t *testing.T) {
	cmd, _, pid := stuckWorld(t, "world=go/60s")
	_, w := asked(t, 0, "--after", "1m", strconv.Itoa(cmd.Process.Pid))
	require.Len(t, w.Ranks, 3)
	require.Equal(t, pid[2], w.Ranks[2].PID)
}

// Each round of torchrun starts a new world, although the agents' restart counts differ, the store stays, the size changes, and
// a member of the round before neither answers nor dies.
func TestTorchrunRounds(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	job := "TORCHELASTIC_RUN_ID=job SERRY_RENDEZVOUS=" + serveStore(t)
	for _, counts := range [][]int{{0, 0}, {0, 1}, {1, 1, 0}} {
		var cmds []*exec.Cmd
		var outs []*output
		for rank, count := range counts {
			cmd, out := byHand(t, fmt.Sprintf("%s RANK=%d WORLD_SIZE=%d TORCHELASTIC_RESTART_COUNT=%d", job, rank, len(counts), count), "world=go/60s")
			cmds, outs = append(cmds, cmd), append(outs, out)
		}
		for _, out := range outs {
			out.await(t, "pid ", 1)
		}
		require.NoError(t, cmds[1].Process.Signal(syscall.SIGSTOP))
		require.NoError(t, cmds[0].Process.Kill())
	}
}

func TestSecret(t *testing.T) {
	const secret = "correct-horse-battery-staple"
	dir := t.TempDir()
	job := "WORLD_SIZE=2 SERRY_LOG=debug SERRY_RENDEZVOUS=file://" + dir
	first, out0 := byHand(t, job+" RANK=0 SERRY_SECRET="+secret, "world=go/60s")
	for _, wrong := range []string{"", "another"} {
		cmd, out := byHand(t, job+" RANK=1 SERRY_SECRET="+wrong, "world=go/60s")
		require.Equal(t, 1, exitCodeOf(t, cmd, out))
		require.Contains(t, out.String(), "set the same SERRY_SECRET on all ranks")
	}
	_, out1 := byHand(t, job+" RANK=1 SERRY_SECRET="+secret, "world=go/60s")
	out0.await(t, "pid ", 1)
	out1.await(t, "pid ", 1)

	// The store and an invitation are not enough to talk to a rank. Reading its memory is.
	_, invite, _ := strings.Cut(out0.String(), "invite ")
	invite, _, _ = strings.Cut(invite, "\n")
	var seen bytes.Buffer
	require.Equal(t, 1, run([]string{"status", invite}, &seen, &seen))
	require.Contains(t, seen.String(), "authentication failed")
	require.Zero(t, run(args("status --json --after 1m", strconv.Itoa(first.Process.Pid)), &seen, &seen), &seen)
	t.Setenv("SERRY_SECRET", secret)
	require.Zero(t, run(args("status --after 1m --timeout 20s", invite), &seen, &seen), &seen)

	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, f := range files {
		b, _ := os.ReadFile(dir + "/" + f.Name())
		seen.Write(b)
	}
	require.NotContains(t, seen.String()+out0.String()+out1.String(), secret)
}

func TestFileLimitIsCheckedAtJoin(t *testing.T) {
	cmd := exec.Command("sh", "-c", `ulimit -n 24 && exec "$0" --as rank world=go`, self(t))
	cmd.Env = append(os.Environ(), "RANK=0", "WORLD_SIZE=8", "SERRY_RENDEZVOUS="+serveStore(t))
	out, err := cmd.CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "the limit is 24: raise it with ulimit -n")
}
