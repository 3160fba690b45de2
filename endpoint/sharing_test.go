//go:build linux

package endpoint_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
	"github.com/serry-project/serry/transfer"
)

func TestMain(m *testing.M) {
	harness.Main(m, map[string]harness.Program{"owner": owner, "member": member, "subject": subject, "flooder": flooder})
}

const patience = 2 * time.Minute

var (
	sizes   = map[string]int{"a": 3, "b": 2}
	pattern = bytes.Repeat([]byte("registered memory"), 1<<16)
)

// owner belongs to no world. It offers memory, and serves the rendezvous. Its argument is its IP address.
func owner(args []string, out io.Writer) error {
	ctx := context.Background()
	store, err := rendezvous.Listen(ctx, net.JoinHostPort(args[0], "0"), nil)
	if err != nil {
		return err
	}
	e, err := transfer.Open(ctx, transfer.Config{Listen: args})
	if err != nil {
		return err
	}
	if _, err := e.Register(pattern, transfer.RegionOptions{Listed: true, ReadOnly: true}); err != nil {
		return err
	}
	fmt.Fprintln(out, "at", store.Addr(), e.Addr())
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

func join(at string, cfg pg.Config) (w *pg.World, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if cfg.Store, err = rendezvous.Open(ctx, "tcp://"+at); err != nil {
		return nil, err
	}
	cfg.Size, cfg.Via = sizes[cfg.Name], at
	if os.Getenv("SERRY_LINKS") == "rdma" {
		cfg.Links, cfg.HeartbeatLimit = "rdma", 15*time.Second
		if cfg.Name == "b" { // it outlasts the stop for which world a evicts the subject
			cfg.HeartbeatLimit, cfg.Options.Timeout = patience, patience
		}
	}
	return pg.Join(ctx, cfg)
}

// step is a Boundary and a checked all_reduce, large enough for one-sided access between hosts.
func step(w *pg.World) (pg.Result, error) {
	ctx, data := context.Background(), make([]int64, 1<<17)
	if _, err := w.Boundary(ctx, nil); err != nil {
		return pg.Result{}, err
	}
	data[len(data)-1] = 1
	res, err := w.AllReduce(ctx, pg.I64(data), pg.I64(data), pg.Sum)
	if sum := data[len(data)-1]; err == nil && sum != int64(res.Active.Len()) {
		err = fmt.Errorf("the sum over ranks %v is %d", res.Active.Slots(), sum)
	}
	time.Sleep(5 * time.Millisecond)
	return res, err
}

// member is a rank with an endpoint of its own. Its arguments are the rendezvous, the world and the rank. As rank 0 it replaces
// the subject.
func member(args []string, out io.Writer) error {
	rank, _ := strconv.Atoi(args[2])
	w, err := join(args[0], pg.Config{Name: args[1], Rank: rank, Rejoin: rank == 0})
	for epoch := uint64(1); err == nil; {
		var res pg.Result
		res, err = step(w)
		if err == nil && res.Epoch != epoch {
			epoch = res.Epoch
			fmt.Fprintln(out, "new epoch", epoch)
		}
	}
	return err
}

// subject is rank 0 of worlds a and b and reads the owner's memory, all at once and on one endpoint. Its arguments are the
// rendezvous and the owner. A line on its input makes it stop calling world a.
func subject(args []string, out io.Writer) error {
	e, err := endpoint.Open(context.Background(), endpoint.Config{Via: args[0]})
	if err != nil {
		return err
	}
	var stall atomic.Bool
	go func() { stall.Store(bufio.NewScanner(os.Stdin).Scan()) }()
	var steps, reads atomic.Int64
	advance := func() { // returns when world b and the transfer have both made progress
		for s, r := steps.Load(), reads.Load(); steps.Load() < s+10 || reads.Load() < r+10; {
			time.Sleep(time.Millisecond)
		}
	}
	failed := make(chan error)
	go func() { failed <- readForever(e, args[1], &reads) }()
	go func() {
		w, err := join(args[0], pg.Config{Name: "b", Endpoint: e})
		for ; err == nil; steps.Add(1) {
			var res pg.Result
			res, err = step(w)
			if err == nil && res.Epoch != 1 {
				err = errors.New("world b has a new view")
			}
		}
		failed <- err
	}()
	go func() {
		if err := untilEvicted(e, args[0], out, &stall, advance); err != nil {
			failed <- err
		}
	}()
	return <-failed
}

func untilEvicted(e *endpoint.Endpoint, at string, out io.Writer, stall *atomic.Bool, advance func()) error {
	w, err := join(at, pg.Config{Name: "a", Endpoint: e})
	if err != nil {
		return err
	}
	var running errgroup.Group
	running.Go(func() (err error) {
		for err == nil && !stall.Load() {
			_, err = step(w)
		}
		if err == nil {
			for event := <-w.Events(); !event.Over; event = <-w.Events() {
			}
			_, err = step(w)
		}
		return err
	})
	advance()
	fmt.Fprintln(out, "running over", w.Links()[0].Link)
	if err := running.Wait(); !errors.Is(err, pg.ErrEvicted) {
		return err
	}
	advance()
	if err := w.Close(); err != nil {
		return err
	}
	advance()
	fmt.Fprintln(out, "evicted, and going on at", e.Addr())
	return nil
}

func readForever(e *endpoint.Endpoint, owner string, reads *atomic.Int64) error {
	ctx := context.Background()
	engine, err := transfer.Open(ctx, transfer.Config{Endpoint: e, Timeout: patience})
	if err != nil {
		return err
	}
	p, err := engine.Connect(ctx, owner)
	if err != nil {
		return err
	}
	regions, err := p.Regions(ctx)
	if err != nil {
		return err
	}
	for got := make([]byte, len(pattern)); ; reads.Add(1) {
		clear(got)
		read := []transfer.Request{{Op: transfer.Read, Key: regions[0].Key, Local: got}}
		if err := p.Transfer(ctx, read, transfer.BatchOptions{UnregisteredLocal: true}); err != nil {
			return err
		}
		if !bytes.Equal(got, pattern) {
			return errors.New("a read returned other bytes")
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// listeningPorts returns the TCP ports on which a process listens.
func listeningPorts(t *testing.T, pid int) (ports []string) {
	own := map[string]bool{}
	fds, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	for _, fd := range fds {
		target, _ := os.Readlink(fd)
		own[target] = true
	}
	for _, table := range []string{"tcp", "tcp6"} {
		b, _ := os.ReadFile(fmt.Sprintf("/proc/%d/net/%s", pid, table))
		for line := range strings.Lines(string(b)) {
			if f := strings.Fields(line); f[3] == "0A" && own["socket:["+f[9]+"]"] {
				port, err := strconv.ParseUint(f[1][len(f[1])-4:], 16, 16)
				require.NoError(t, err)
				if p := fmt.Sprint(port); !slices.Contains(ports, p) { // a table that changes while it is read may repeat a line
					ports = append(ports, p)
				}
			}
		}
	}
	return ports
}

// scene says where the subject and the other processes run, and how the subject is evicted.
type scene struct {
	subject, others []harness.Option
	othersIP, link  string
	late            bool // it misses a timeout; otherwise it is replaced
	stopped         bool // it is stopped until it has been evicted
}

func (s scene) run(t *testing.T) {
	line := func(p *harness.Proc, prefix string) string {
		t.Helper()
		rest, err := p.Line(prefix, patience)
		require.NoError(t, err, p.Stderr())
		return rest
	}
	at := strings.Fields(line(harness.Start(t, "owner", "owner", []string{s.othersIP}, s.others...), "at "))
	start := func(world, rank string) *harness.Proc {
		return harness.Start(t, world+rank, "member", []string{at[0], world, rank}, s.others...)
	}
	a1, a2, b1 := start("a", "1"), start("a", "2"), start("b", "1")
	p := harness.Start(t, "subject", "subject", at, s.subject...)
	require.Equal(t, s.link, line(p, "running over "))
	ports := listeningPorts(t, p.Pid())
	if s.late {
		require.NoError(t, p.Tell("stall"))
	} else if s.stopped {
		p.Signal(syscall.SIGSTOP)
		line(a1, "new epoch ")
		p.Signal(syscall.SIGCONT)
	} else {
		start("a", "0")
	}
	_, port, err := net.SplitHostPort(line(p, "evicted, and going on at "))
	require.NoError(t, err)
	require.Equal(t, []string{port}, ports)
	line(a1, "new epoch ")
	line(a2, "new epoch ")
	require.Empty(t, b1.Lines())
	require.False(t, p.Ended(), p.Stderr())
}

// One process is in two worlds and reads the memory of a non-member, all through one listener. It is evicted from one world, and
// the transfer and the other world go on.
func TestEvictionLeavesTheOtherUsers(t *testing.T) {
	scene{othersIP: "127.0.0.1", link: "shm"}.run(t)
}
