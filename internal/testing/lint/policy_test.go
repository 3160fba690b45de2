package lint

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// layers is the import order of the module, from the bottom up. A package belongs to the nearest listed folder around it. It may
// import the packages of that folder and of earlier lines. Tests, and folders whose name ends in "test", may import anything.
var layers = []string{
	"internal/base",
	"internal/compute internal/hardware internal/model rendezvous fault collectives/plan",
	"device internal/cluster",
	"internal/transport witness internal/testing",
	"endpoint",
	"mesh",
	"collectives fault/agent",
	"internal/observe",
	"transfer internal/proxy",
	"pg store internal/weights",
	"ep internal/lanes",
	"bindings cmd examples scripts",
}

// users lists the only folders that may import some others.
var users = map[string]string{
	"device/shm device/tcp device/rdma device/sim device/faulty device/stream": "device internal/transport mesh examples " +
		"cmd/serry/internal/sim cmd/serry/internal/chaos cmd/serry/internal/doctor cmd/serry/internal/topology",
	"witness/etcd":     "bindings cmd examples", // a program decides whether to link it
	"internal/testing": "cmd/serry/internal/bench cmd/serry/internal/chaos",
}

// independent lists what folders may not import although it lies below them.
var independent = map[string]string{
	"collectives mesh":                "fault", // pg tells each what it needs of the other
	"fault/agent":                     "collectives",
	"transfer store internal/weights": "mesh collectives fault",
	"pg":                              "transfer",
	"ep":                              "store",
	"device/tcp":                      "internal/base/knob",
	"internal/base/dtype":             "internal/base/wire",
}

// inside reports whether dir is one of a list of folders, or below one.
func inside(dir, folders string) bool {
	return slices.ContainsFunc(strings.Fields(folders), func(f string) bool { return dir == f || strings.HasPrefix(dir, f+"/") })
}

// place returns the listed folder that dir belongs to, or "", and its layer.
func place(dir string) (folder string, layer int) {
	for i, line := range layers {
		for f := range strings.FieldsSeq(line) {
			if inside(dir, f) && len(f) > len(folder) {
				folder, layer = f, i
			}
		}
	}
	return folder, layer
}

// allowed reports whether the package in folder from may import that in folder to.
func allowed(from, to string) bool {
	for folders, only := range users {
		if inside(to, folders) && !inside(from, only) {
			return false
		}
	}
	for folders, never := range independent {
		if inside(from, folders) && inside(to, never) {
			return false
		}
	}
	high, highLayer := place(from)
	low, lowLayer := place(to)
	return low != "" && (high == low || highLayer > lowLayer)
}

func TestListedFoldersExist(t *testing.T) {
	lists := slices.Concat(layers, pure)
	for _, table := range []map[string]string{users, independent} {
		for key, value := range table {
			lists = append(lists, key, value)
		}
	}
	for dir := range strings.FieldsSeq(strings.Join(lists, " ")) {
		_, err := os.Stat(filepath.Join(root, dir))
		require.NoError(t, err)
	}
}

// The design forbids these imports, whatever the tables come to say.
func TestPolicyForbids(t *testing.T) {
	for from, list := range map[string]string{
		"pg":                  "ep device/tcp device/shm",
		"collectives":         "fault fault/agent pg device/tcp",
		"fault":               "device device/host mesh pg ep",
		"fault/agent":         "device/faulty",
		"transfer":            "pg ep store",
		"ep":                  "device/rdma",
		"store":               "device/tcp",
		"cmd/serry":           "device/shm internal/testing/harness",
		"device":              "mesh",
		"mesh":                "fault pg",
		"device/tcp":          "internal/base/knob",
		"internal/base/dtype": "internal/base/wire",
		"internal/base/wire":  "device",
	} {
		require.True(t, allowed(from, "internal/base/slots"), from)
		for to := range strings.FieldsSeq(list) {
			require.False(t, allowed(from, to), "%s imports %s", from, to)
		}
	}
}
