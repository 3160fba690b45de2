package rdma

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

type namedAdapter struct {
	Adapter
	name string
}

// portsOfHost returns usable ports, but for mlx5_1:2, which is down, and irdma0, which cannot be opened.
func portsOfHost() (found []candidate) {
	for _, c := range []candidate{{device: "mlx5_10", number: 1}, {device: "mlx5_2", number: 1}, {device: "mlx5_1", number: 1}, {device: "mlx5_2", number: 2}} {
		c.adapter = namedAdapter{name: fmt.Sprintf("%s:%d", c.device, c.number)}
		found = append(found, c)
	}
	return append(found, candidate{device: "mlx5_1", number: 2, err: ErrPortDown}, candidate{device: "irdma0", err: errors.New("iWARP")})
}

func TestSurvey(t *testing.T) {
	for _, c := range []struct {
		devices       string
		port          int
		want, problem string
	}{
		{"", 0, "mlx5_1:1 mlx5_2:1 mlx5_2:2 mlx5_10:1", "iWARP"},
		{"mlx5", 1, "mlx5_1:1 mlx5_2:1 mlx5_10:1", ""},
		{"mlx5_1", 0, "mlx5_1:1 mlx5_10:1", "the port is down"},
		{"=mlx5_1:1, mlx5_2:2,", 1, "mlx5_1:1 mlx5_2:2", ""},
		{"=mlx5_10:1:0:1", 0, "mlx5_10:1", ""},
		{"^mlx5_1,irdma", 0, "mlx5_2:1 mlx5_2:2", ""},
		{"^=mlx5_1,mlx5_2:1,irdma0,gone", 0, "mlx5_2:2 mlx5_10:1", ""},
		{"=^mlx5_1 mlx5_2 irdma0", 0, "mlx5_10:1", ""},
		{"^mlx5:1,mlx5_2,irdma", 0, "", "the port is down"},
		{"=mlx5,mlx5_10", 0, "mlx5_10:1", `unknown RDMA device "mlx5"; correct the device list (this host has irdma0, mlx5_1:1, mlx5_1:2,`},
		{"mlx5_10:2", 0, "", `unknown RDMA device "mlx5_10:2"`},
		{"^mlx,irdma", 0, "", "exclude every port"},
	} {
		f, err := parseFilter(c.devices, c.port)
		require.NoError(t, err)
		s := survey(f, portsOfHost(), nil)
		var names []string
		for _, a := range s.Adapters {
			names = append(names, a.(namedAdapter).name)
		}
		require.Equal(t, c.want, strings.Join(names, " "), c)
		if c.problem == "" {
			require.Empty(t, s.Problems, c)
		} else {
			require.Len(t, s.Problems, 1, c)
			require.ErrorContains(t, s.Problems[0], c.problem, c)
		}
	}
	s := survey(filter{}, portsOfHost()[:4], ErrMemlock)
	require.Empty(t, s.Adapters)
	require.ErrorIs(t, s.Problems[0], ErrMemlock)
	require.ErrorContains(t, s.Problems[0], "mlx5_1, mlx5_2, mlx5_10")
}

func TestDiscoverRefuses(t *testing.T) {
	require.ErrorContains(t, Discover(Config{Off: "told so"}).Absent, "told so")
	for _, devices := range []string{"mlx5_0:0", "mlx5_0:x", ":1", "mlx5_0:256", "=no_such_device"} {
		s := Discover(Config{Devices: devices})
		require.Empty(t, s.Adapters)
		require.Len(t, s.Problems, 1)
		require.ErrorContains(t, s.Problems[0], strings.TrimPrefix(devices, "="))
	}
}

func TestListDevices(t *testing.T) {
	dir := t.TempDir()
	for name, driver := range map[string]string{"mlx5_0": "mlx5_core", "rdmap16s27": "efa"} {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name, "device"), 0o777))
		require.NoError(t, os.Symlink("../../bus/pci/drivers/"+driver, filepath.Join(dir, name, "device", "driver")))
	}
	require.NoError(t, os.Mkdir(filepath.Join(dir, "rxe0"), 0o777))
	verbs, efa := listDevices(dir)
	require.Equal(t, []string{"mlx5_0", "rxe0"}, verbs)
	require.Equal(t, []string{"rdmap16s27"}, efa)
}

// table builds a GID table from addresses. "v1:" marks RoCE v1 and InfiniBand, and "-" an empty entry.
func table(entries string) (t []gid) {
	for i, e := range strings.Fields(entries) {
		if text, v1 := strings.CutPrefix(e, "v1:"); e != "-" {
			t = append(t, gid{i, netip.MustParseAddr(text).As16(), !v1})
		}
	}
	return t
}

func TestChooseGID(t *testing.T) {
	ours := []netip.Prefix{netip.MustParsePrefix("192.0.2.7/24"), netip.MustParsePrefix("fe80::1/64")}
	for entries, want := range map[string]int{
		"v1:fe80::1 fe80::1 v1:192.0.2.1 192.0.2.1":      3,
		"fe80::1 2001:db8::1 192.0.2.1 198.51.100.1":     2,
		"fe80::1 169.254.0.1 2001:db8::1":                2,
		"v1:fe80::1 fe80::1":                             1,
		"fe80::1 192.0.2.1 - - v1:192.0.2.7 192.0.2.7":   5,
		"v1:fe80::1 v1:192.0.2.1":                        1,
		"v1:fe80::2 v1:fe80::1 v1:fec0::2:c903:1234:567": 0,
	} {
		g, err := chooseGID(table(entries), nil, ours)
		require.NoError(t, err)
		require.Equal(t, want, g.index, entries)
	}
	g, err := chooseGID(table("fe80::1 192.0.2.1"), new(0), ours)
	require.NoError(t, err)
	require.Zero(t, g.index)
	_, err = chooseGID(table("fe80::1 - 192.0.2.1"), new(1), ours)
	require.ErrorContains(t, err, "choose one of [0 2]")
	_, err = chooseGID(nil, nil, ours)
	require.ErrorContains(t, err, "no usable GID")

	none := func() []netip.Prefix { return nil }
	earlier := table("192.0.2.1")[0]
	for entries, want := range map[string]int{"fe80::1 192.0.2.9 v1:192.0.2.1 192.0.2.1": 3, "fe80::1 192.0.2.9": 1} {
		g, err := findGID(table(entries), earlier, nil, none)
		require.NoError(t, err)
		require.Equal(t, want, g.index, entries)
	}
	_, err = findGID(table("fe80::1"), earlier, nil, none)
	require.ErrorContains(t, err, "lost its address 192.0.2.1")
}

func end(fabric Fabric, addr string) queueAddress {
	return queueAddress{Version: queueAddressVersion, Fabric: fabric, V2: fabric == RoCE, MTU: 5, ReadsOut: 16, ReadsIn: 16, QPN: 17,
		GID: netip.MustParseAddr(addr).As16()}
}

func TestAgree(t *testing.T) {
	for bytes, code := range map[int]uint8{0: 5, 1: 1, 256: 1, 512: 2, 1500: 3, 4095: 4, 4096: 5, 9000: 5} {
		require.Equal(t, code, mtuCode(bytes), bytes)
	}
	a, b := end(RoCE, "192.0.2.1"), end(RoCE, "192.0.2.2")
	b.MTU, b.ReadsOut, b.ReadsIn = 3, 128, 4
	v1, grh := a, end(InfiniBand, "fe80::2")
	v1.V2, grh.NeedsGRH = false, true
	for _, c := range []struct {
		local, remote queueAddress
		want          path
		err           string
	}{
		{a, b, path{3, 4, 16, true}, ""},
		{b, a, path{3, 16, 4, true}, ""},
		{end(InfiniBand, "fe80::1"), end(InfiniBand, "fe80::2"), path{5, 16, 16, false}, ""},
		{end(InfiniBand, "fe80::1"), end(InfiniBand, "fec0::2"), path{5, 16, 16, true}, ""},
		{end(InfiniBand, "fe80::1"), grh, path{5, 16, 16, true}, ""},
		{a, grh, path{}, "RoCE cannot be connected to InfiniBand"},
		{a, v1, path{}, "RoCE v1"},
		{a, end(RoCE, "2001:db8::1"), path{}, "192.0.2.1 cannot be connected to 2001:db8::1"},
	} {
		got, err := negotiatePath(c.local, c.remote)
		require.Equal(t, c.want, got)
		if c.err != "" {
			require.ErrorContains(t, err, c.err)
		}
	}
}

func FuzzQueueAddress(f *testing.F) {
	f.Add(end(RoCE, "192.0.2.1").encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		a, err := decodeQueueAddress(b)
		if err != nil {
			return
		}
		again, err := decodeQueueAddress(a.encode())
		require.NoError(t, err)
		require.Equal(t, a, again)
		if p, err := negotiatePath(end(a.Fabric, "192.0.2.1"), a); err == nil {
			require.True(t, p.mtu >= 1 && p.mtu <= 5 && p.readsIn > 0 && p.readsOut > 0)
		}
	})
}

func FuzzFilter(f *testing.F) {
	f.Add("^=mlx5_1:2,mlx5_2", 1)
	f.Fuzz(func(t *testing.T, text string, port int) {
		if f, err := parseFilter(text, port); err == nil {
			s := survey(f, portsOfHost(), nil)
			require.NotZero(t, len(s.Adapters)+len(s.Problems), "no port, and no reason")
		}
	})
}

func TestAddressSpace(t *testing.T) {
	var s addressSpace
	var end uint64
	for _, c := range []struct{ virtual, length, align uint64 }{
		{0x7f0000001234, 1, 4096}, {0x7f0000001234, 1, 4096}, {0x7f0000001fff, 5000, 4096}, {0x7f0000001000, 4096, 4096},
		{0x7f00002ff000, 3 << 20, 2 << 20}, {0x7f0040000000, 64 << 30, 1 << 30}, {0x1000, 1, 4096},
	} {
		addr, ok := s.reserve(c.virtual, c.length)
		require.True(t, ok)
		require.GreaterOrEqual(t, addr, end)
		require.Equal(t, c.virtual%c.align, addr%c.align)
		end = addr + c.length
	}
	s.used.Store(addressBytes - 1<<20)
	_, ok := s.reserve(0, 2<<20)
	require.False(t, ok)
}

// TestFreshKey uses a provider that always hands out its lowest free key.
func TestFreshKey(t *testing.T) {
	var revoked revokedKeys
	taken := map[uint64]bool{}
	release := func(g grant) { delete(taken, g.key) }
	cycle := func(start uint64) uint64 {
		g, err := freshKey(func() (grant, error) {
			g := grant{1, start, 100}
			for taken[g.key] {
				g.key++
			}
			taken[g.key] = true
			return g, nil
		}, revoked.revives, release)
		require.NoError(t, err)
		require.Equal(t, map[uint64]bool{g.key: true}, taken)
		revoked.add(g)
		release(g)
		return g.key
	}
	for want := range uint64(maxKeyTries) {
		require.Equal(t, want+1, cycle(1000+want))
	}
	require.EqualValues(t, maxKeyTries, cycle(1000), "the search is bounded")
	require.EqualValues(t, 1, cycle(1100), "other memory may have the key")
}
