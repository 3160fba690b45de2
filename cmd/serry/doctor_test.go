package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/transfer"
)

func TestDoctor(t *testing.T) {
	long.Slow(t)
	t.Setenv("SERRY_SOCKET_IFNAME", "127.0.0.1")
	t.Setenv("SERRY_RDMA_DEVICES", "none")
	require.Regexp(t, `(?m)^ok +shared memory `, printed(t, 0, "doctor"))
	for _, wrong := range []string{"127.0.0.1", "--listen 7000", "--listen=", "--listen :0 127.0.0.1:1", "--timeout 0"} {
		printed(t, exitUsage, args("doctor", wrong)...)
	}

	t.Setenv("SERRY_DEPHT", "2")
	require.Contains(t, printed(t, 0, "doctor"), "SERRY_DEPTH")
	printed(t, exitFailed, "doctor", "--strict")

	t.Setenv("SERRY_DEPTH", "many")
	t.Setenv("MC_CUSTOM_TOPO_JSON", t.TempDir()+"/missing.json")
	var d diagnosis
	require.NoError(t, json.Unmarshal([]byte(printed(t, exitFailed, "doctor", "--json")), &d))
	require.Equal(t, 2, d.Failures)
	require.Equal(t, checks.Failure, d.Findings[1].Level)
	require.Contains(t, d.Findings[1].Detail, "missing.json: no such file")
}

func TestDoctorLeavesOtherEnginesAlone(t *testing.T) {
	long.Slow(t)
	t.Setenv("SERRY_SOCKET_IFNAME", "127.0.0.1")
	e, err := transfer.Open(t.Context(), transfer.Config{})
	require.NoError(t, err)
	defer e.Close()
	weights := make([]byte, 4<<20)
	_, err = e.Register(weights, transfer.RegionOptions{Name: "weights", Listed: true})
	require.NoError(t, err)
	require.Contains(t, printed(t, exitFailed, "doctor", "--timeout", "60s", e.Addr()), "not serry doctor --listen")
	require.Equal(t, make([]byte, 64), weights[:64])
}

const doctorPatience = 2 * time.Minute

func startDoctor(t *testing.T, env, flags string, where ...harness.Option) *harness.Proc {
	cmd := exec.Command(self(t), args("--as serry doctor", flags)...)
	cmd.Env = append(os.Environ(), strings.Fields(env)...)
	p, err := harness.Spawn("doctor", cmd, where...)
	require.NoError(t, err)
	t.Cleanup(func() { p.Signal(syscall.SIGKILL); <-p.Done() })
	return p
}

func doctorAddress(t *testing.T, listener *harness.Proc) string {
	address, err := listener.Line("Listening until Ctrl-C. On the other host, run: serry doctor ", doctorPatience)
	require.NoError(t, err)
	return address
}

func doctorOutput(t *testing.T, p *harness.Proc, want int) string {
	code, err := p.Wait(doctorPatience)
	text := strings.Join(p.Lines(), "\n")
	require.Equal(t, want, code, "%v\n%s\n%s", err, text, p.Stderr())
	return text
}

func TestDoctorBetweenHosts(t *testing.T) {
	hosts := harness.Hosts(t, 2)
	env := func(host int, secret string) string {
		return "SERRY_RDMA_DEVICES=none SERRY_SOCKET_IFNAME=" + hosts[host].IP + " SERRY_SECRET=" + secret
	}
	listener := startDoctor(t, env(0, "one"), "--listen "+hosts[0].IP+":0", hosts[0].In())
	address := doctorAddress(t, listener)
	visit := func(secret, timeout string, code int) string {
		return doctorOutput(t, startDoctor(t, env(1, secret), "--timeout "+timeout+" "+address, hosts[1].In()), code)
	}
	text := visit("one", "60s", 0)
	require.Regexp(t, `ok +default path +reads of host memory at [\d.]+ Gb/s over \w+`, text)
	require.Contains(t, text, "tcp "+address+": wrote 4096 KiB and read 4096 KiB, verified")
	sent, err := hosts[1].Sent()
	require.NoError(t, err)
	require.Greater(t, sent, uint64(4<<20))
	require.Contains(t, visit("other", "60s", exitFailed), "fix: set the same SERRY_SECRET")

	require.NoError(t, hosts[0].Cut(true))
	require.Regexp(t, `failure +path +tcp .*\n +fix: .*firewall`, visit("one", "300ms", exitFailed))
	listener.Signal(syscall.SIGTERM)
	doctorOutput(t, listener, 0)
}
