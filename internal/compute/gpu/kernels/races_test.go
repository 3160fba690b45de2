package kernels

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

// The simulated driver runs a kernel's threads one after the other, so it cannot show a race. testdata/races runs the
// shipped PTX with every byte tracked.
func TestNoTwoThreadsOfAKernelConflict(t *testing.T) {
	long.Slow(t)
	gputest.Simulated(t)
	dir := t.TempDir()
	translate := exec.Command("go", "run", "../gputest/ptx2cpp")
	translate.Stdin = strings.NewReader(lanesPTX)
	source, err := translate.Output()
	require.NoError(t, err)
	instructions, err := os.ReadFile("../gputest/driver/ptx.h") // a copy includes the checker's device.h, and not the driver's
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "ptx.h"), instructions, 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "lanes.cpp"), source, 0o600))
	run := func(program string, args ...string) string {
		out, err := exec.Command(program, args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	flags := "-std=c++23 -O1 -w -ffp-contract=off -fno-strict-aliasing -U_FORTIFY_SOURCE -Itestdata/races testdata/races/step.cpp"
	if runtime.GOARCH == "amd64" {
		flags += " -fcf-protection=none"
	}
	step := filepath.Join(dir, "step")
	run("g++", append(strings.Fields(flags), filepath.Join(dir, "lanes.cpp"), "-o", step)...)

	for args, want := range map[string]string{
		"8 128 128 7168 32 8 0":   "on the last 0xff\n0 wrong sums",
		"8 100 128 7168 32 8 1":   "on the last 0xff",
		"4 8 8 1024 4 2 0 reused": "on the first rank 0xf, on the last 0\n",
	} {
		out, fences := run(step, strings.Fields(args)...), 0
		require.Contains(t, out, want)
		launches := regexp.MustCompile(`(\d+) races, (\d+) fences`).FindAllStringSubmatch(out, -1)
		require.Len(t, launches, 9)
		for _, launch := range launches {
			require.Equal(t, "0", launch[1], out)
			n, _ := strconv.Atoi(launch[2])
			fences += n
		}
		t.Logf("%s: %d fences", args, fences)
		require.Less(t, fences, 20, out)
	}
}
