//go:build linux

package scripts

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// run executes a script with its results in dir, and returns its output and exit status.
func run(t *testing.T, dir, strict string, args ...string) (string, int) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Env = append(os.Environ(), "CHECK_DIR="+dir, "STRICT="+strict)
	out, err := cmd.CombinedOutput()
	require.NotNil(t, cmd.ProcessState, "%v", err)
	return string(out), cmd.ProcessState.ExitCode()
}

func step(t *testing.T, dir string, args ...string) {
	t.Helper()
	out, code := run(t, dir, "", append([]string{"./step.sh"}, args...)...)
	require.Zero(t, code, "a step must not stop make: %s", out)
}

func TestSummaryNamesFailuresAndCounts(t *testing.T) {
	dir := t.TempDir()
	step(t, dir, "broken", "1m", "sh", "-c", "exit 3")
	step(t, dir, "go", "1m", "sh", "-c", `echo "=== FAIL: pg TestA (0.01s)"; echo "a_test.go:9: wrong sum"; echo "DONE 10 tests, 2 skipped, 1 failure in 1.0s"; exit 1`)
	step(t, dir, "go", "1m", "echo", "DONE 1 tests in 0.1s")
	step(t, dir, "py", "1m", "sh", "-c", `echo "FAILED a.py::test_b - no"; echo "=== 1 failed, 5 passed, 9 deselected in 2.00s ==="; exit 1`)
	step(t, dir, "py", "1m", "--accept", "5", "sh", "-c", "exit 5")
	step(t, dir, "last", "1m", "true")
	out, code := run(t, dir, "", "./summary.sh")
	require.Equal(t, 1, code)
	for _, want := range []string{"FAILED broken: exit status 3", "FAILED go: pg TestA", "wrong sum", "FAILED py: a.py::test_b"} {
		require.Contains(t, out, want)
	}
	require.True(t, strings.HasSuffix(out, "\n14 passed, 3 failed, 2 skipped\n"), out)
}

func TestStrictFailsWithoutPython(t *testing.T) {
	for name, args := range map[string][]string{
		"script":  {"sh", "-c", "echo Python is missing; exit 77"},
		"needs":   {"--needs", "no/such/python", "false"},
		"go test": {"printf", `=== SKIP: pg TestA (0.00s)\n    a_test.go:23: no python that imports torch: make %s\nDONE 1 tests, 1 skipped in 0.1s\n`, "python"},
	} {
		dir := t.TempDir()
		step(t, dir, append([]string{"python", "1m"}, args...)...)
		out, code := run(t, dir, "", "./summary.sh")
		require.Zero(t, code, "%s: %s", name, out)
		require.Contains(t, out, "0 passed, 0 failed, 1 skipped", name)
		out, code = run(t, dir, "1", "./summary.sh")
		require.Equal(t, 1, code, "%s: %s", name, out)
		require.Contains(t, out, "FAILED python: ", name)
	}
}

func TestTimeLimit(t *testing.T) {
	dir := t.TempDir()
	step(t, dir, "slow", "0.1s", "sh", "-c", "ulimit -c 0; exec sleep 600")
	out, code := run(t, dir, "", "./summary.sh")
	require.Equal(t, 1, code)
	require.Contains(t, out, "time limit of 0.1s")
}

func TestLeftoverProcessesAreKilled(t *testing.T) {
	leavesNothing(t, "sleep 600 & echo $!")
	leavesNothing(t, "setsid -f sh -c 'echo $$; sleep 600; true' | head -n 1")
}

func leavesNothing(t *testing.T, script string) {
	dir := t.TempDir()
	step(t, dir, "leaky", "1m", "sh", "-c", script)
	log, err := os.ReadFile(filepath.Join(dir, "leaky.log"))
	require.NoError(t, err)
	_, pid, _ := strings.Cut(string(log), "\n")
	require.Regexp(t, `^\d+\n$`, pid)
	require.Eventually(t, func() bool {
		stat, err := os.ReadFile("/proc/" + strings.TrimSpace(pid) + "/stat")
		return err != nil || strings.Contains(string(stat), ") Z ")
	}, time.Minute, 10*time.Millisecond)
}

func TestStrictAllowsOnlyListedSkips(t *testing.T) {
	dir := t.TempDir()
	step(t, dir, "go", "1m", "printf", `%s\n`,
		"=== SKIP: pg TestLong (0.00s)", "    a_test.go:9: needs -tags long", "",
		"=== SKIP: pg TestRoot (0.00s)", "    a_test.go:19: network namespaces need root", "",
		"DONE 10 tests, 2 skipped in 1.0s")
	step(t, dir, "py", "1m", "printf", `%s\n`,
		"SKIPPED [1] a.py:3: this torch has no NCCL", "SKIPPED [2] a.py:5: etcd is missing",
		"=== 5 passed, 3 skipped in 2.00s ===")
	_, code := run(t, dir, "", "./summary.sh")
	require.Zero(t, code)
	out, code := run(t, dir, "1", "./summary.sh")
	require.Equal(t, 1, code)
	require.Regexp(t, `(?s)FAILED go: [^\n]*TestRoot.*FAILED py: [^\n]*etcd is missing.* 2 failed,`, out)
}
