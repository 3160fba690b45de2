package lint

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// policy is the import order of the module, in the notation of the Go tree's
// go/build/deps_test.go.
//
//	a, b < c, d;    c and d may import a and b, and all that those may
//	a, b !< c, d;   but c and d may not import a or b themselves
//
// A folder that is not named belongs to the nearest named one around it. Test
// files, and folders whose name ends in "test", may import what they like: what
// they must not be is imported by anything but tests, which holds because no
// line allows it.
const policy = `
	# What everything may use. Nothing here knows of a rank or a link.
	NONE
	< internal/base/dtype, internal/base/slots, internal/base/wire, internal/base/faultpoint, internal/base/knob, internal/base/ops, internal/base/bug, internal/base/fork;

	NONE < internal/base/localaddr, internal/base/redact;
	internal/base/localaddr < rendezvous;
	internal/base/redact < internal/base/knob, witness;
	internal/base/dtype < internal/compute/vec;
	internal/base/bug < internal/compute/blocks < collectives;
	NONE < internal/base/epport < pg;
	internal/base/bug, internal/base/fork < device/host, rendezvous, witness, internal/observe/metrics, internal/observe/status/probe; # who starts goroutines, or opens sockets

	# The pure parts: decisions without a clock, a lock or a socket.
	internal/base/dtype, internal/base/slots
	< PURE
	< fault, collectives/plan, ep/route, ep/eplb, device/topo, cmd/serry/internal/history, internal/base/waitfor;
	internal/base/ops, internal/base/wire < collectives/plan;
	ep/route < ep/eplb;
	internal/base/waitfor < fault, internal/observe/status;

	# Memory and links.
	internal/base/wire < device;
	internal/base/bug, internal/base/knob, internal/base/fork < internal/compute/gpu < device/cuda, internal/transport/region;
	device/topo < device/host;
	device/host < internal/testing/harness;
	device, device/host, device/topo, internal/base/faultpoint < device/stream;
	device/stream
	< device/shm, device/tcp, device/rdma, device/sim, device/faulty
	< LINKS;
	device/rdma < internal/transport/rdmapipe < mesh;
	device < internal/transport/regcache < mesh;
	device, device/host < internal/transport/region;
	PURE < internal/hardware;
	internal/hardware, internal/base/knob < internal/hardware/sysfs < internal/transport/rails, internal/observe/metrics;
	device/host, internal/compute/gpu, internal/compute/gpu/kernels < internal/compute/gpucopy < internal/transport/rails, bindings/internal/mooncake/tcpproto;
	internal/compute/gpu, internal/compute/vec < internal/compute/gpu/kernels < internal/compute/gpu/executor < collectives;
	internal/compute/gpu, internal/hardware/sysfs < device/nvlink < internal/transport/rma, cmd/serry/internal/topology;
	device/rdma, internal/base/knob, internal/transport/region < internal/transport/rails;
	internal/transport/region, internal/compute/vec, device/tcp, internal/base/race, internal/transport/rails, internal/base/codec < internal/transport/rma;

	# What a process has once, and one world's session on it.
	internal/base/knob < rendezvous;
	NONE < internal/base/codec;
	device/host, internal/base/codec, internal/base/localaddr, internal/transport/rma < internal/transport/peernet < endpoint;
	LINKS, rendezvous, endpoint < mesh;

	# Who is alive, and the operations of those who are. Neither knows the other;
	# pg tells each what it needs of both.
	device, fault < internal/transport/demux;
	mesh, internal/transport/demux < fault/agent;
	mesh, collectives/plan, internal/compute/vec < collectives;
	internal/base/ops < internal/observe/metrics;
	device/host, collectives/plan, internal/compute/vec, internal/base/race < internal/transport/costs < mesh;
	internal/base/ops, internal/base/dtype, internal/base/slots < pg/internal/flight;
	collectives, internal/observe/status < internal/observe/status/probe;
	NONE < pg/internal/errs;
	fault, internal/observe/metrics, pg/internal/flight, internal/observe/status/probe < pg/internal/telemetry;
	pg/internal/telemetry, pg/internal/errs < pg/internal/p2p;
	mesh, fault, witness, pg/internal/errs < pg/internal/bootstrap;
	fault/agent, pg/internal/p2p, pg/internal/bootstrap < pg;
	pg, ep/route, ep/eplb < ep;

	# The vote that decides between two halves. What speaks to an etcd is for programs to link in.
	NONE < witness < witness/etcd;
	witness < fault/agent;
	witness/etcd < bindings, examples, cmd/serry/internal/chaos, cmd;

	# Where the names of transfer engines are published.
	internal/base/bug, internal/base/fork, internal/base/redact < internal/cluster/etcdclient < witness/etcd;
	internal/cluster/etcdclient < internal/cluster/metadata < transfer, cmd;

	# Mooncake's engine interface and wire protocol.
	internal/base/bug, internal/base/fork, internal/transport/region < bindings/internal/mooncake/tcpproto;
	transfer, bindings/internal/mooncake/tcpproto < bindings/internal/mooncake < bindings;

	# Moving and keeping.
	endpoint, internal/base/knob, internal/observe/metrics < transfer;
	NONE < internal/base/engineport < transfer < internal/weights/verified;
	internal/base/codec < internal/weights/rollout;
	internal/weights/verified, internal/base/progress, internal/weights/rollout < internal/weights < bindings, cmd/serry/internal/bench;
	ep, internal/weights/verified < ep/elastic < bindings, examples, cmd/serry/internal/bench;
	NONE < store/info;
	PURE < store/internal/place;
	transfer, internal/compute/vec, store/info, store/internal/place < store/internal < store/master < store;
	store < cmd/serry/internal/admin < cmd;

	# The conductor: its pure parts, and the proxy and the simulator that use them.
	NONE < internal/model/tokenizer;
	internal/base/knob, internal/base/progress < internal/model/hub < examples;
	internal/model/tokenizer, internal/base/knob, cmd/serry/internal/sim < cmd/serry/internal/conductor < cmd/serry/internal/bench;
	internal/model/tokenizer < examples;

	# The ways in.
	rendezvous < internal/cluster/launch;
	pg, ep, transfer, store < bindings, cmd/serry/internal/bench;
	NONE < internal/base/version < bindings;
	pg, ep, transfer, store, internal/cluster/launch < examples;
	internal/testing/harness < cmd/serry/internal/bench;
	pg, ep, store, cmd/serry/internal/history, internal/testing/harness < cmd/serry/internal/chaos;
	pg, ep, cmd/serry/internal/history < cmd/serry/internal/sim;
	NONE < cmd/serry/internal/outfile, internal/base/progress < cmd/serry/internal/bench, cmd/serry/internal/chaos;
	internal/base/progress < examples;
	bindings, cmd/serry/internal/bench, internal/cluster/launch, cmd/serry/internal/chaos, cmd/serry/internal/sim < cmd;
	internal/transport/rails < cmd/serry/internal/topology < cmd;
	internal/compute/gpu < scripts;
	internal/transport/rails, transfer < cmd/serry/internal/doctor < cmd;
	NONE < scripts, internal/testing/lint, internal/testing/broken, cmd/serry/internal/mutate;

	# A concrete link is chosen in device, mesh, examples and tests, nowhere else.
	device/shm, device/tcp, device/rdma, device/sim, device/faulty, device/stream
	!< fault/agent, collectives, pg/internal/p2p, pg/internal/bootstrap, pg/internal/telemetry, pg, ep, transfer, store, store/master, bindings, cmd/serry/internal/bench, cmd;

	# Tools for tests.
	NONE < internal/base/race < device/devicetest, examples, cmd/serry/internal/chaos, cmd/serry/internal/sim;
	internal/testing/harness !< internal/compute/vec, device, rendezvous, mesh, fault, fault/agent, collectives, pg, ep, transfer, store,
		bindings, examples;
`

// rooms are the folders that the design and the policy have a place for, and that are not built yet.
var rooms = []string{}

// forbidden is what the design forbids by name: the policy must not come to
// allow it. "from -> to": from imports to.
const forbidden = `
	pg -> ep
	collectives -> fault
	collectives -> fault/agent
	collectives -> pg
	fault -> device
	fault -> device/host
	fault -> mesh
	fault -> pg
	fault -> ep
	transfer -> pg
	transfer -> ep
	transfer -> store
	pg -> device/tcp
	pg -> device/shm
	collectives -> device/tcp
	ep -> device/rdma
	store -> device/tcp
	cmd -> device/shm
	fault/agent -> device/faulty
	device -> mesh
	mesh -> fault
	mesh -> pg
	device/tcp -> internal/base/knob
	internal/base/dtype -> internal/base/wire
	internal/base/wire -> device
`

// order is a parsed policy: what each folder may import.
type order struct {
	below map[string][]string // stated directly; aliases in capitals included
	never map[string][]string
}

func parsePolicy(text string) (*order, error) {
	o := &order{below: map[string][]string{}, never: map[string][]string{}}
	var clean strings.Builder
	for line := range strings.Lines(text) {
		line, _, _ = strings.Cut(line, "#")
		clean.WriteString(line)
		clean.WriteByte(' ')
	}
	for stmt := range strings.SplitSeq(clean.String(), ";") {
		if strings.TrimSpace(stmt) == "" {
			continue
		}
		if low, high, ok := strings.Cut(stmt, "!<"); ok {
			for _, h := range names(high) {
				o.never[h] = append(o.never[h], names(low)...)
			}
			continue
		}
		parts := strings.Split(stmt, "<")
		if len(parts) < 2 {
			return nil, fmt.Errorf("no < in %q", strings.TrimSpace(stmt))
		}
		for i := 1; i < len(parts); i++ {
			for _, h := range names(parts[i]) {
				o.below[h] = append(o.below[h], names(parts[i-1])...)
			}
		}
	}
	for low := range o.below {
		if o.reaches(low, low, map[string]bool{}) {
			return nil, fmt.Errorf("%s is below itself", low)
		}
		for _, l := range o.below[low] {
			if _, ok := o.below[l]; !ok && l != "NONE" {
				return nil, fmt.Errorf("%s is above %s, which no line places", low, l)
			}
		}
	}
	for high, lows := range o.never {
		for _, n := range append(lows, high) {
			if _, ok := o.below[n]; !ok {
				return nil, fmt.Errorf("!< names %s, which no line places", n)
			}
		}
	}
	return o, nil
}

func names(list string) []string {
	return strings.FieldsFunc(list, func(r rune) bool { return strings.ContainsRune(", \t\n", r) })
}

// reaches says whether low is below high by one step or more.
func (o *order) reaches(high, low string, seen map[string]bool) bool {
	if seen[high] {
		return false
	}
	seen[high] = true
	return slices.ContainsFunc(o.below[high], func(l string) bool { return l == low || o.reaches(l, low, seen) })
}

// place is the named folder that a folder belongs to, "" if there is none.
func (o *order) place(dir string) string {
	for ; dir != "."; dir = path.Dir(dir) {
		if _, ok := o.below[dir]; ok {
			return dir
		}
	}
	return ""
}

// allows says whether folder from may import folder to.
func (o *order) allows(from, to string) bool {
	f, t := o.place(from), o.place(to)
	if f == "" || t == "" || slices.Contains(o.never[f], t) {
		return false
	}
	return f == t || o.reaches(f, t, map[string]bool{})
}

func mustPolicy(t *testing.T) *order {
	t.Helper()
	o, err := parsePolicy(policy)
	require.NoError(t, err)
	return o
}

// unplaced says which folders the policy or the list of pure ones name and that neither exist nor are rooms, and which
// rooms have been built.
func (o *order) unplaced(pure, rooms []string, exists func(dir string) bool) (bad []string) {
	named := slices.Clone(pure)
	for dir := range o.below {
		if dir != strings.ToUpper(dir) { // an alias
			named = append(named, dir)
		}
	}
	slices.Sort(named)
	for _, dir := range slices.Compact(named) {
		switch is, room := exists(dir), slices.Contains(rooms, dir); {
		case !is && !room:
			bad = append(bad, fmt.Sprintf("%s is listed, and there is no such folder: take it out, or call it a room", dir))
		case is && room:
			bad = append(bad, fmt.Sprintf("%s is built: it is no room any more", dir))
		}
	}
	for _, dir := range rooms {
		if !slices.Contains(named, dir) {
			bad = append(bad, fmt.Sprintf("%s is a room without a place", dir))
		}
	}
	return bad
}

func TestListedFoldersExist(t *testing.T) {
	for _, problem := range mustPolicy(t).unplaced(pure, rooms, func(dir string) bool {
		info, err := os.Stat(filepath.Join(root, dir))
		return err == nil && info.IsDir()
	}) {
		t.Error(problem)
	}
	o, err := parsePolicy("NONE < a, b/c; a < X < d;")
	require.NoError(t, err)
	bad := o.unplaced([]string{"a", "e"}, []string{"a", "d", "f"}, func(dir string) bool { return dir == "a" || dir == "b/c" })
	require.Len(t, bad, 3)
	for i, want := range []string{"a is built", "e is listed", "f is a room"} {
		require.Contains(t, bad[i], want)
	}
}

func TestPolicyForbids(t *testing.T) {
	o := mustPolicy(t)
	for line := range strings.Lines(forbidden) {
		from, to, ok := strings.Cut(strings.TrimSpace(line), " -> ")
		if !ok {
			continue
		}
		require.NotEmpty(t, o.place(from), from)
		require.NotEmpty(t, o.place(to), to)
		require.False(t, o.allows(from, to), "%s -> %s", from, to)
	}
}

func TestPolicyNotation(t *testing.T) {
	o, err := parsePolicy("NONE < a, b; # nothing\n a < c/d < E < f; b !< c/d; b < c/d;")
	require.NoError(t, err)
	for _, ok := range [][2]string{{"f", "a"}, {"f", "c/d"}, {"c/d/x", "a/y"}, {"f", "b"}, {"a/x", "a/y"}} {
		require.True(t, o.allows(ok[0], ok[1]), "%v", ok)
	}
	for _, no := range [][2]string{{"a", "f"}, {"c/d", "b"}, {"c/d", "b/x"}, {"a", "b"}, {"c", "a"}, {"f", "g"}} {
		require.False(t, o.allows(no[0], no[1]), "%v", no)
	}
	for text, want := range map[string]string{
		"NONE < a; a < b; b < a;": "below itself",
		"x < a;":                  "which no line places",
		"NONE < a; a !< b;":       "which no line places",
		"a;":                      "no <",
	} {
		_, err := parsePolicy(text)
		require.ErrorContains(t, err, want, text)
	}
}
