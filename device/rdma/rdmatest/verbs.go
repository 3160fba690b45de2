package rdmatest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware/hardwaretest"
)

// Verbs simulates a host with many 400 Gb/s ports on one NUMA node, for the processes that a test starts. They run serry's real verbs code
// against a fake libibverbs, built from testdata/verbs.c. Each process must pass Sysfs to sysfs.UseRoot.
type Verbs struct {
	Sysfs string
	t     testing.TB
	log   string
}

// Event is something that a process has done on a port: register, refuse (a registration), deregister, create or destroy (a queue
// pair), read or write.
type Event struct {
	PID                  int
	Kind                 string
	Port, Bytes, FarPort int
}

// NewVerbs builds the fake library, and sets the environment that later child processes inherit. pinnable limits the registered bytes of
// each port, and 0 means no limit.
func NewVerbs(t testing.TB, ports, pinnable int) *Verbs {
	dir, err := os.MkdirTemp("", "verbs") // the paths of its sockets must be short
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	_, self, _, _ := runtime.Caller(0)
	source := filepath.Join(filepath.Dir(self), "testdata", "verbs.c")
	out, err := exec.Command("cc", "-shared", "-fPIC", "-o", filepath.Join(dir, "libibverbs.so.1"), source).CombinedOutput()
	require.NoError(t, err, "%s", out)
	tree := hardwaretest.New(t)
	for i := range ports {
		device := tree.Device(fmt.Sprintf("pci0000:%02x/0000:%02[1]x:00.0", i+1), "0x15b3", "0x020700", 0)
		tree.NIC(device, fmt.Sprint("mlx5_", i), fmt.Sprint("ib", i))
	}
	t.Setenv("LD_LIBRARY_PATH", dir)
	t.Setenv("VERBS_DIR", dir)
	t.Setenv("VERBS_PORTS", fmt.Sprint(ports))
	t.Setenv("VERBS_PINNABLE", fmt.Sprint(pinnable))
	return &Verbs{tree.Dir, t, filepath.Join(dir, "log")}
}

// Events returns all that has happened so far.
func (v *Verbs) Events() (events []Event) {
	text, err := os.ReadFile(v.log)
	require.NoError(v.t, err)
	for line := range strings.Lines(string(text)) {
		if strings.HasSuffix(line, "\n") { // otherwise the line is still being written
			var e Event
			_, err := fmt.Sscan(line, &e.PID, &e.Kind, &e.Port, &e.Bytes, &e.FarPort)
			require.NoError(v.t, err, line)
			events = append(events, e)
		}
	}
	return events
}
