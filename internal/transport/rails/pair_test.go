package rails

import (
	"bytes"
	"errors"
	"log/slog"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
)

// ports parses "name=address" for RoCE, and "name=ib" or "name=ib2" for two InfiniBand subnets.
func ports(text string) (list []rdma.Port) {
	for _, word := range strings.Fields(text) {
		name, address, _ := strings.Cut(word, "=")
		p := rdma.Port{Device: name, Number: 1, Fabric: rdma.InfiniBand, Subnet: uint64(len(address))}
		if !strings.HasPrefix(address, "ib") {
			p.Fabric, p.Subnet, p.IP = rdma.RoCE, 0, netip.MustParsePrefix(address)
		}
		list = append(list, p)
	}
	return list
}

func TestPairs(t *testing.T) {
	for _, c := range []struct{ why, local, remote, want string }{
		{"in PCI order, whatever the names", "a=ib b=ib", "b=ib c=ib", "a-b b-c"},
		{"by name if a port is missing", "a=ib c=ib", "a=ib b=ib c=ib", "a-a c-c a-b"},
		{"link-local addresses last", "a=fe80::1/64 b=10.0.0.0/31", "a=fe80::2/64 b=10.0.0.2/31", "b-b"},
		{"but before nothing", "a=fe80::1/64", "a=fe80::2/64", "a-a"},
		{"in order without equal names", "a=ib b=ib", "x=ib y=ib", "a-x b-y"},
		{"never InfiniBand with RoCE", "a=ib", "a=10.0.0.2/24", ""},
		{"not across InfiniBand subnets", "a=ib b=ib2", "a=ib2", "b-a"},
		{"the subnet before the name", "a=10.0.0.1/24 b=10.0.1.1/24", "a=10.0.1.2/24 b=10.0.0.2/24", "a-b b-a"},
		{"routing beside a shared subnet", "a=10.0.0.1/24 b=10.0.1.1/24", "a=10.0.0.2/24 b=10.0.2.2/24", "a-a b-b"},
		{"no second partner by routing", "a=10.0.0.1/24", "a=10.0.0.2/24 b=10.0.2.2/24", "a-a"},
		{"routed rails", "a=10.0.0.0/31 b=10.1.0.0/31", "a=10.0.0.2/31 b=10.1.0.2/31", "a-a b-b"},
		{"not across IP families", "a=10.0.0.1/24", "a=fd00::1/64", ""},
		{"every port of the larger side", "a=ib", "a=ib b=ib c=ib", "a-a a-b a-c"},
		{"and evenly", "a=ib b=ib c=ib d=ib", "x=ib y=ib", "a-x b-y c-x d-y"},
		{"both fabrics", "a=ib b=10.0.0.1/24", "a=10.0.0.2/24 b=ib", "a-b b-a"},
	} {
		local, remote := ports(c.local), ports(c.remote)
		var got []string
		for _, p := range Pairs(local, remote) {
			got = append(got, local[p.Local].Device+"-"+remote[p.Remote].Device)
		}
		require.Equal(t, c.want, strings.Join(got, " "), c.why)
	}
}

func TestOpenWarnsOnceOrFails(t *testing.T) {
	real := Discover
	defer func() { Discover = real }()
	usable := []rdma.Adapter{new(rdmatest.Network).NewAdapter(ports("sim0=ib")[0])}
	for _, c := range []struct {
		survey        rdma.Survey
		level, reason string
	}{
		{rdma.Survey{Absent: errors.New("no library")}, "INFO", "no library"},
		{rdma.Survey{Problems: []error{errors.New("a is down"), errors.New("b has no GID")}}, "WARN", "a is down; b has no GID"},
		{rdma.Survey{Adapters: usable, Problems: []error{errors.New("unknown device c")}}, "WARN", "unknown device c"},
	} {
		Discover = func(rdma.Config) rdma.Survey { return c.survey }
		logged.Clear()
		var text bytes.Buffer
		log := slog.New(slog.NewTextHandler(&text, nil))
		for range 2 {
			set, err := Open("auto", "", log)
			require.NoError(t, err)
			require.Len(t, set.Rails(), len(c.survey.Adapters))
		}
		require.Equal(t, 1, strings.Count(text.String(), c.reason), text.String())
		require.Regexp(t, "level="+c.level+".*"+c.reason, text.String())
		_, err := Open("rdma", "", log)
		require.ErrorContains(t, err, c.reason)
		set, err := Open("tcp", "", nil)
		require.NoError(t, err)
		require.Nil(t, set)
	}
}

func TestForcedOpenToleratesWhatOnlyCostsARail(t *testing.T) {
	t.Setenv("MC_GID_INDEX", "abc")
	real := Discover
	defer func() { Discover = real }()
	Discover = func(rdma.Config) rdma.Survey {
		return rdma.Survey{Adapters: []rdma.Adapter{new(rdmatest.Network).NewAdapter(ports("sim0=ib")[0])}, Problems: []error{rdma.ErrPortDown}}
	}
	logged.Clear()
	var text bytes.Buffer
	set, err := Open("rdma", "", slog.New(slog.NewTextHandler(&text, nil)))
	require.NoError(t, err)
	require.Len(t, set.Rails(), 1)
	require.Regexp(t, "WARN.*ignoring an invalid variable.*MC_GID_INDEX.*\n.*WARN.*the port is down", text.String())
}

func TestAdaptersAreInPCIOrder(t *testing.T) {
	var adapters []rdma.Adapter
	for _, p := range ports("a=ib b=ib c=ib") {
		adapters = append(adapters, new(rdmatest.Network).NewAdapter(p))
	}
	address := map[string]string{"a": "0000:9a:00.0", "b": "0000:1b:00.0", "c": "0000:4f:00.0"}
	sorted := inPCIOrder(adapters, func(device string) string { return address[device] })
	require.Equal(t, ports("b=ib c=ib a=ib"), New(sorted, false, nil).Ports())
}

func TestMeasureSkipsAPortThatCannotBeOpened(t *testing.T) {
	n := new(rdmatest.Network)
	broken, good := n.NewAdapter(ports("a=ib")[0]), n.NewAdapter(ports("b=ib")[0])
	broken.Set(rdmatest.State{Memlock: 1})
	set := New([]rdma.Adapter{broken, good}, false, nil)
	defer set.Close()
	c, err := set.Measure()
	require.NoError(t, err)
	require.Positive(t, c.Register)
	_, err = New([]rdma.Adapter{broken}, false, nil).Measure()
	require.ErrorIs(t, err, rdma.ErrMemlock)
}
