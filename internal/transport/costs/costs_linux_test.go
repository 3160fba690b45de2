package costs

import (
	"encoding/json"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/ops"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func some() measurement {
	return measurement{Costs: plan.Costs{Hop: 1, Switch: 2, Copy: 3, Reduce: 4, Latency: 5, Message: 6, Byte: 7}}
}

func TestHost(t *testing.T) {
	tmp = t.TempDir()
	descriptors := func() int { all, _ := os.ReadDir("/proc/self/fd"); return len(all) }
	_, _ = Measure()
	before := descriptors()
	measured, _ := Measure()
	require.Equal(t, before, descriptors())
	c, source := Host()
	t.Logf("%+.3v, %s", c, source)
	require.Equal(t, measured, c)
	require.Contains(t, source, "measured in ")
	process.source = "" // another process
	c, source = Host()
	require.Equal(t, measured, c)
	require.Contains(t, source, "cached in "+tmp)
}

func TestMeasure(t *testing.T) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4))
	cores := host.Allowed()
	m := measureOn(cores[:1], time.Minute)
	require.Equal(t, []string{"hop not measured: this process may use one core only", "latency not measured: this process may use one core only"}, m.Missing)
	require.Positive(t, min(m.Costs.Switch, m.Costs.Copy, m.Costs.Reduce, m.Costs.Message, m.Costs.Byte))
	if len(cores) > 1 {
		m = measureOn(cores, time.Minute)
		require.Empty(t, m.Missing)
		require.False(t, m.Disturbed)
		require.Positive(t, min(m.Costs.Hop, m.Costs.Latency))
	}
	m = measureOn(cores, 0)
	require.True(t, m.Disturbed)
	require.Contains(t, m.Missing, "switch not measured: the cores were busy")
	require.Positive(t, m.Costs.Copy)
	require.Equal(t, cores, host.Allowed())
}

func TestInANetworkNamespace(t *testing.T) {
	runtime.LockOSThread() // the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Skip("it takes root: ", err)
	}
	c := hostCache(t.TempDir())
	e, source := c.get(measure, false)
	require.Contains(t, source, "is lo up?")
	require.Positive(t, e.Costs.Copy)
	require.NoFileExists(t, c.path())

	veth := &netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "a"}, PeerName: "b"}
	require.NoError(t, netlink.LinkAdd(veth))
	addr, _ := netlink.ParseAddr("10.1.2.3/24")
	require.NoError(t, netlink.AddrAdd(veth, addr))
	require.Equal(t, 0.8, Wire(addr.IP), "a veth says 10 Gbit/s")
	require.Zero(t, Wire(net.IPv4(10, 1, 2, 4)))
	require.Zero(t, Wire(net.IPv4(127, 0, 0, 1)))
}

func TestOneOfManyMeasures(t *testing.T) {
	c := hostCache(t.TempDir())
	c.lockTimeout = time.Minute
	var n atomic.Int32
	var ranks sync.WaitGroup
	for range 8 {
		ranks.Go(func() {
			c.get(func() measurement { n.Add(1); time.Sleep(5 * time.Millisecond); return some() }, false)
		})
	}
	ranks.Wait()
	require.EqualValues(t, 1, n.Load())

	c = hostCache(t.TempDir())
	c.get(func() measurement {
		_, source := c.get(some, false)
		require.Contains(t, source, "measured", "who has the lock is stopped")
		return some()
	}, false)
}

func TestWhatIsNotBelieved(t *testing.T) {
	rewrite := func(change func(*entry)) func(cache) error {
		return func(c cache) error {
			e := entry{some(), c.boot, time.Now().Add(-time.Minute)}
			change(&e)
			text, _ := json.Marshal(e)
			return os.WriteFile(c.path(), text, 0o600)
		}
	}
	cases := map[string]func(cache) error{
		"good":        rewrite(func(*entry) {}),
		"old":         rewrite(func(e *entry) { e.At = e.At.Add(-life) }),
		"future":      rewrite(func(e *entry) { e.At = e.At.Add(life) }),
		"disturbed":   rewrite(func(e *entry) { e.Disturbed = true }),
		"rebooted":    rewrite(func(e *entry) { e.Boot = "another" }),
		"negative":    rewrite(func(e *entry) { e.Costs.Byte = -1 }),
		"cut":         func(c cache) error { return os.Truncate(c.path(), 20) },
		"pipe":        func(c cache) error { _ = os.Remove(c.path()); return unix.Mkfifo(c.path(), 0o600) },
		"dir for all": func(c cache) error { return os.Chmod(c.dir, 0o777) },
		"dir a link":  func(c cache) error { _ = os.Rename(c.dir, c.dir+"2"); return os.Symlink(c.dir+"2", c.dir) },
	}
	if os.Geteuid() == 0 {
		cases["dir of another"] = func(c cache) error { return os.Chown(c.dir, 1, 1) }
	}
	for name, spoil := range cases {
		c := hostCache(t.TempDir())
		c.get(some, false)
		require.NoError(t, spoil(c), name)
		e, source := c.get(some, false)
		require.Equal(t, some(), e.measurement, name)
		require.Equal(t, name == "good", strings.HasPrefix(source, "cached"), name)
		require.Equal(t, strings.HasPrefix(name, "dir"), strings.Contains(source, "not cached"), name)
	}
	e, source := hostCache(os.DevNull).get(some, false)
	require.Equal(t, some(), e.measurement)
	require.Contains(t, source, "not cached")
}

func FuzzParse(f *testing.F) {
	text, _ := json.Marshal(entry{measurement: some(), Boot: "b"})
	f.Add(text)
	f.Add([]byte(`{"boot":"b","missing":[""],"costs":{"hop":-1,"wire":1}}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		c := parse(text, "b").Costs
		require.GreaterOrEqual(t, min(c.Hop, c.Switch, c.Copy, c.Reduce, c.Latency, c.Message, c.Byte), 0.0)
		require.Zero(t, c.Wire)
	})
}

func TestWithoutAffinity(t *testing.T) {
	cores, pinned := host.Allowed(), hostCache(tmp).name
	if len(cores) < 2 || runtime.GOMAXPROCS(0) < 2 {
		t.Skip("one core")
	}
	NoAffinity()
	defer noAffinity.Store(false)
	require.NotEqual(t, pinned, hostCache(tmp).name)
	m := measureOn([]int{1022, 1023}, time.Minute) // to which no thread could be bound
	require.Empty(t, m.Missing)
}

func TestUnmeasuredWaitsAreNotFree(t *testing.T) {
	members := make([]plan.Member, 3)
	for r := range members {
		members[r] = plan.Member{Rank: r, Cores: 8, Costs: withWaits(plan.Costs{Copy: 0.1, Reduce: 0.3})}
	}
	id, _ := plan.New(members, plan.Options{SlotBytes: 1 << 20}).Choose(plan.Request{Op: ops.AllReduce, Bytes: 8, Widen: 1})
	require.Equal(t, plan.OneShot, id)
}
