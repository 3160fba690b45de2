package store_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func runMaster(args []string, out io.Writer) error {
	var cfg master.Config
	if err := json.Unmarshal([]byte(args[0]), &cfg); err != nil {
		return err
	}
	m, err := master.Start(ctx, cfg)
	for n := 0; errors.Is(err, syscall.EADDRINUSE) && n < 600; n++ {
		time.Sleep(50 * time.Millisecond)
		m, err = master.Start(ctx, cfg)
	}
	if err != nil {
		return err
	}
	fmt.Fprintln(out, "ready", m.Addr())
	bufio.NewScanner(os.Stdin).Scan() // until a line or the end
	return m.Close()
}

// clientConfig describes the process of a client.
type clientConfig struct {
	store.Config
	SecondDisk string
}

// drainAll drains the memory and the disks of a client. The deadline shortens the wait for free space.
func drainAll(c *store.Client) error {
	for _, s := range c.Segments() {
		soon, cancel := context.WithTimeout(ctx, 2*time.Second)
		err := s.Drain(soon)
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

// runClient runs commands of the form "verb key size replicas", and answers each with "did COMMAND: error".
func runClient(args []string, out io.Writer) error {
	var cfg clientConfig
	if err := json.Unmarshal([]byte(args[0]), &cfg); err != nil {
		return err
	}
	c, err := store.Open(ctx, cfg.Config)
	if err == nil && cfg.SecondDisk != "" {
		_, err = c.MountDisk(ctx, cfg.SecondDisk, cfg.DiskBytes)
	}
	if err != nil {
		return err
	}
	fmt.Fprintln(out, "ready", c.Name())
	var upload []store.Item
	for in := bufio.NewScanner(os.Stdin); in.Scan(); {
		var verb, key string
		var size, replicas int
		_, _ = fmt.Sscan(in.Text(), &verb, &key, &size, &replicas)
		want := value(key, size)
		switch verb {
		case "put":
			err = c.Put(ctx, key, want, store.PutOptions{Replicas: replicas})
		case "get":
			var got []byte
			got, err = c.Get(ctx, key)
			if err == nil && !bytes.Equal(got, want) {
				err = errors.New("wrong bytes")
			}
		case "places":
			var x info.Object
			x, err = c.Stat(ctx, key)
			for _, at := range x.Copies {
				fmt.Fprintln(out, "place", key, at.Segment)
			}
		case "begin": // and write one byte, so that the connections are open
			upload = []store.Item{{Key: key, Size: int64(size), Buffers: [][]byte{want[:1]}, Offsets: []int64{0}}}
			err = errors.Join(c.Begin(ctx, upload, plain), c.Write(ctx, upload))
		case "stop-in-write":
			upload[0].Buffers, upload[0].Offsets = [][]byte{want[1:]}, []int64{1}
			time.AfterFunc(200*time.Microsecond, func() { _ = syscall.Kill(os.Getpid(), syscall.SIGSTOP) })
			err = c.Write(ctx, upload)
		case "drain":
			err = drainAll(c)
		case "break-disk":
			_, err = breakDisk(cfg.DiskDir)
		case "close":
			err = c.Close()
		case "commit":
			err = c.Commit(ctx, upload)
		}
		fmt.Fprintf(out, "did %s: %v\n", in.Text(), err)
	}
	return c.Close()
}

type process struct {
	*harness.Proc
	t       testing.TB
	address string
}

func startProcess(t testing.TB, program string, cfg any, options ...harness.Option) *process {
	t.Helper()
	arg, err := json.Marshal(cfg)
	require.NoError(t, err)
	p := &process{Proc: harness.Start(t, program, program, []string{string(arg)}, options...), t: t}
	p.address, err = p.Line("ready ", patience)
	require.NoError(t, err)
	return p
}

func startMaster(t testing.TB, cfg master.Config, options ...harness.Option) *process {
	return startProcess(t, "master", cfg, options...)
}

func startClient(t testing.TB, cfg store.Config, options ...harness.Option) *process {
	return startProcess(t, "client", cfg, options...)
}

func (p *process) try(command string) string {
	p.t.Helper()
	before := p.Count()
	require.NoError(p.t, p.Tell("%s", command))
	at, err := p.Find(before, patience, func(line string) bool { return strings.HasPrefix(line, "did "+command+": ") })
	require.NoError(p.t, err)
	return strings.TrimPrefix(p.Lines()[at], "did "+command+": ")
}

func (p *process) do(command string) {
	p.t.Helper()
	require.Equal(p.t, "<nil>", p.try(command), command)
}

func (p *process) kill() {
	p.Signal(syscall.SIGKILL)
	<-p.Done()
}

// finish ends a master in good order.
func (p *process) finish() {
	require.NoError(p.t, p.Tell("finish"))
	_, err := p.Wait(patience)
	require.NoError(p.t, err)
}

func (p *process) stop() {
	p.Signal(syscall.SIGSTOP)
	eventually(p.t, "it has stopped", func() bool { return p.State() == "T" })
}

func awaitPool(t testing.TB, c *store.Client, what string, is func(info.Pool) bool) {
	t.Helper()
	eventually(t, what, func() bool {
		s, err := c.Status(ctx)
		return err == nil && is(s)
	})
}

func TestKilledMasterLosesNothing(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	cfg := master.Config{Dir: t.TempDir()}
	m := startMaster(t, cfg)
	cfg.Listen = m.address
	startClient(t, store.Config{Master: m.address, Memory: 16 * mib})
	c := open(t, store.Config{Master: m.address, Memory: 16 * mib})
	for round := range 3 {
		for i := range 300 {
			require.NoError(t, c.Upsert(ctx, name(i), value(name(i+round), 1000), store.PutOptions{Pin: info.NoPin + info.Pin(i%3)}))
		}
		require.NoError(t, c.Remove(ctx, name(round), force))
		put(t, c, name(1000+round), 1000, plain)
		m.kill()
		m = startMaster(t, cfg)
		awaitPool(t, c, "both owners are back", settled(2))
		holds(t, c, name(1000+round), value(name(1000+round), 1000))
		for i := range 300 {
			if i == round {
				lacks(t, c, name(i))
			} else {
				holds(t, c, name(i), value(name(i+round), 1000))
			}
		}
	}
}

// The descriptions of these objects exceed what the owner's socket holds.
func TestMasterIsKilledRightAfterALargeBatch(t *testing.T) {
	t.Parallel()
	cfg := master.Config{Dir: t.TempDir()}
	m := startMaster(t, cfg)
	cfg.Listen = m.address
	c, items := open(t, store.Config{Master: m.address, Memory: 16 * mib}), make([]store.Item, 2048)
	for i := range items {
		items[i] = store.Item{Key: fmt.Sprintf("%01000d", i), Buffers: [][]byte{{1}}}
	}
	require.NoError(t, c.PutBatch(ctx, items, plain))
	m.kill()
	startMaster(t, cfg)
	awaitPool(t, c, "the owner is back", settled(1))
	require.NoError(t, c.GetBatch(ctx, items))
}

func TestOwnerStopsOrDiesDuringARead(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for _, signal := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGKILL} {
		p := newPool(t, master.Config{ClientTTL: patience})
		c := p.client(store.Config{Links: "tcp", Name: "reader"})
		victim := startClient(t, store.Config{Master: p.cfg.Listen, Memory: 16 * mib})
		p.client(store.Config{Memory: 16 * mib})
		items := make([]store.Item, 64)
		for i := range items {
			items[i].Key = name(i)
			put(t, c, name(i), 100*kib, store.PutOptions{Replicas: 2})
		}
		p.await("all have both replicas", replicated)
		require.NoError(t, c.Lease(ctx, items)) // so the reader still believes in both replicas
		if signal == syscall.SIGSTOP {
			victim.stop()
		} else {
			victim.kill()
		}
		require.NoError(t, c.GetBatch(ctx, items))
		for i, item := range items {
			require.True(t, bytes.Equal(value(name(i), 100*kib), item.Buffers[0]))
		}
		require.Positive(t, c.Stats().Failovers)
		put(t, c, "avoids it", 100*kib, store.PutOptions{Replicas: 2})
		holds(t, c, "avoids it", value("avoids it", 100*kib))
	}
}

func TestStoppedOwnerReturnsWithoutWhatWasRemoved(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{ClientTTL: 3 * time.Second})
	c, owner := p.client(store.Config{}), startClient(t, store.Config{Master: p.cfg.Listen, Memory: mib})
	for _, key := range []string{"early", "late", "kept"} {
		put(t, c, key, 100, hard)
	}
	owner.stop()
	require.NoError(t, c.Remove(ctx, "early", force))
	p.await("it is away", away)
	require.ErrorIs(t, c.Remove(ctx, "late", force), store.ErrNotFound)
	p.restart()
	owner.Signal(syscall.SIGCONT)
	p.await("it is back", settled(1))
	holds(t, c, "kept", value("kept", 100))
	lacks(t, c, "early")
	lacks(t, c, "late")
}

// stoppedWriter checks that a writer which is stopped in mid-put, and continued after its space was reused, changes nothing.
func stoppedWriter(t *testing.T, links string, size int, ttl time.Duration, options ...harness.Option) {
	p := newPool(t, master.Config{ClientTTL: ttl})
	owner := p.client(store.Config{Memory: int64(size), Links: links, Timeout: patience})
	writer := startClient(t, store.Config{Master: p.cfg.Listen, Links: links}, options...)
	command := fmt.Sprint("stop-in-write late ", size)
	writer.do(fmt.Sprint("begin late ", size))
	require.NoError(t, writer.Tell("%s", command))
	put(t, owner, "successor", size, hard)
	require.EqualValues(t, 1, p.master.Status().Counters.PutsFenced)
	writer.Signal(syscall.SIGCONT)
	_, err := writer.Line("did "+command, patience)
	require.NoError(t, err)
	require.NotEqual(t, "<nil>", writer.try("commit"))
	writer.do(fmt.Sprint("get successor ", size))
	holds(t, owner, "successor", value("successor", size))
	lacks(t, owner, "late")
}

func TestStoppedWriterIsFenced(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	const size, ttl = 32 * mib, 3 * time.Second
	twoCopies := func(cmd *exec.Cmd) { cmd.Env = append(cmd.Environ(), "SERRY_CMA=off") }
	t.Run("cma", func(t *testing.T) { t.Parallel(); stoppedWriter(t, "auto", size, ttl) })
	t.Run("shm", func(t *testing.T) { t.Parallel(); stoppedWriter(t, "auto", size, ttl, twoCopies) })
	t.Run("tcp", func(t *testing.T) { t.Parallel(); stoppedWriter(t, "tcp", size, ttl) })
}

func TestKilledWriterFreesItsKeyAndSpace(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{ClientTTL: time.Hour})
	owner, writer := p.client(store.Config{Memory: mib}), startClient(t, store.Config{Master: p.cfg.Listen})
	writer.do(fmt.Sprint("begin k ", mib))
	writer.kill()
	put(t, owner, "k", mib, plain)
}

func TestStandbyTakesOver(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	defer members[0].Kill()
	cfg := master.Config{Etcd: harness.EtcdURL(members)}
	masters := []*process{startMaster(t, cfg), startMaster(t, cfg), startMaster(t, cfg)}
	c := open(t, store.Config{Master: cfg.Etcd, Memory: mib, Timeout: patience})
	leader := func() *process {
		s, err := c.Status(ctx)
		require.NoError(t, err)
		return masters[slices.IndexFunc(masters, func(m *process) bool { return m.address == s.Address })]
	}
	diskConfig := store.Config{Master: cfg.Etcd, DiskDir: t.TempDir(), DiskBytes: 16 * mib, Timeout: patience}
	disk := open(t, diskConfig)
	put(t, c, "kept", 100, hard)
	put(t, c, "removed", 100, hard)
	awaitPool(t, c, "both are on the disk", offloaded(2))
	require.NoError(t, disk.Close())

	first := leader()
	first.stop()
	holds(t, c, "kept", value("kept", 100))
	require.NoError(t, c.Remove(ctx, "removed", force))
	first.Signal(syscall.SIGCONT)
	second := leader()
	require.NotSame(t, first, second)
	second.kill()
	open(t, diskConfig)
	holds(t, c, "kept", value("kept", 100))
	lacks(t, c, "removed")
}

func TestAnEncryptingMasterThatDoesNotLeadYetIsAwaited(t *testing.T) {
	long.Slow(t)
	t.Setenv("SERRY_SECRET", strings.Repeat("secret", 6))
	t.Setenv("SERRY_ENCRYPT", "on")
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	defer members[0].Kill()
	cfg := master.Config{Etcd: harness.EtcdURL(members)}
	leader := startMaster(t, cfg)
	require.NoError(t, open(t, store.Config{Master: cfg.Etcd, Timeout: patience}).Close())
	standby := startMaster(t, cfg)

	began := time.Now()
	_, err = store.Open(ctx, store.Config{Master: standby.address, Listen: []string{"127.0.0.1"}, Timeout: time.Second, Log: quiet})
	require.ErrorIs(t, err, store.ErrUnavailable)
	require.GreaterOrEqual(t, time.Since(began), time.Second, "it gave up early: %v", err)
	leader.kill()
	open(t, store.Config{Master: standby.address, Timeout: patience})
}

func TestClientWithoutClusterFindsEitherDefault(t *testing.T) {
	t.Parallel()
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	url := harness.EtcdURL(members)
	for _, cluster := range []string{"mooncake_cluster", "default"} { // its own is preferred once it has records
		m, err := master.Start(ctx, master.Config{Etcd: url, Cluster: cluster, Log: quiet})
		require.NoError(t, err)
		t.Cleanup(func() { _ = m.Close() })
		eventually(t, "it leads", func() bool { return m.Status().Role == "leader" })
		require.Equal(t, cluster, open(t, store.Config{Master: url, Timeout: patience}).Cluster())
	}
	eventually(t, "a client with a name has tried only that", func() bool {
		_, err := store.Open(ctx, store.Config{Master: url, Cluster: "other", Timeout: 200 * time.Millisecond, Log: quiet})
		require.Error(t, err)
		return strings.Contains(err.Error(), `no master leads the cluster "other";`)
	})
}

func TestAcrossHosts(t *testing.T) {
	t.Parallel()
	hosts := harness.Hosts(t, 3)
	_, port, _ := strings.Cut(startMaster(t, master.Config{Listen: "0.0.0.0", ClientTTL: 3 * time.Second}, hosts[0].In()).address, ":")
	remote := hosts[0].IP + ":" + port
	startClient(t, store.Config{Master: "localhost:" + port, Name: "a1", Memory: 64 * mib}, hosts[0].In())
	startClient(t, store.Config{Master: remote, Name: "a2", Memory: 64 * mib}, hosts[0].In())
	startClient(t, store.Config{Master: remote, Name: "b", Memory: 64 * mib, DiskDir: t.TempDir(), DiskBytes: 64 * mib}, hosts[1].In())
	c := startClient(t, store.Config{Master: remote}, hosts[2].In())
	for i := range 10 {
		c.do(fmt.Sprint("put ", name(i), " 2000000 2"))
		c.do("places " + name(i))
		require.Contains(t, c.Lines(), "place "+name(i)+" b")
	}
	require.NoError(t, hosts[1].Cut(true))
	for i := range 10 {
		c.do(fmt.Sprint("get ", name(i), " 2000000"))
	}
	c.do("put later 2000000 2")
}

func TestWrongEtcdPasswordFailsAtOnce(t *testing.T) {
	t.Parallel()
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1, "--bcrypt-cost", "4")
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	admin, err := clientv3.New(clientv3.Config{Endpoints: []string{members[0].Addr}})
	require.NoError(t, err)
	defer admin.Close()
	_, err1 := admin.UserAdd(ctx, "root", "right")
	_, err2 := admin.UserGrantRole(ctx, "root", "root")
	_, err3 := admin.AuthEnable(ctx)
	require.NoError(t, errors.Join(err1, err2, err3))
	for _, listen := range [][]string{nil, {"127.0.0.1:0"}} {
		_, err = store.Open(ctx, store.Config{Master: "etcd://root:wrong@" + members[0].Addr, Listen: listen, Timeout: time.Hour, Log: quiet})
		require.ErrorContains(t, err, "check the user and password-file")
	}
}
