package mutate

import (
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

// Each fixed bug has a test that passes now, and fails when the bug is brought back.
func TestMended(t *testing.T) { testsNotice(t, Mended) }

func TestProxyMutations(t *testing.T) { testsNotice(t, Proxy) }

func TestGuardMutations(t *testing.T) { testsNotice(t, Guards) }

func TestGPUMutations(t *testing.T) {
	gputest.Simulated(t)
	testsNotice(t, GPU)
}

// testsNotice wants the test of each mutation to pass without it, and to fail, or to fault on GPU memory, with it.
func testsNotice(t *testing.T, mutations []Mutation) {
	if !all {
		t.Skip("with the build tag long")
	}
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	tests := map[string][]string{} // by package
	for _, m := range mutations {
		pkg, name, ok := strings.Cut(m.Test, " ")
		require.True(t, ok, "%v names no test", &m)
		if !slices.Contains(tests[pkg], name) {
			tests[pkg] = append(tests[pkg], name)
		}
	}
	bin := t.TempDir()
	build := []string{"test", "-overlay", overlay, "-c", "-o", bin + "/"}
	for pkg := range tests {
		build = append(build, "./"+pkg)
	}
	run(t, root, "go", build...)
	try := func(pkg, broken string, names ...string) (string, error) {
		cmd := exec.CommandContext(t.Context(), filepath.Join(bin, path.Base(pkg)+".test"),
			"-test.run", "^("+strings.Join(names, "|")+")$", "-test.v", "-test.timeout", "1m", "-broken", broken)
		cmd.Dir = filepath.Join(root, pkg)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	for pkg, names := range tests {
		out, err := try(pkg, "", names...)
		require.NoError(t, err, "%s", out)
		for _, name := range names {
			require.Contains(t, out, "--- PASS: "+name+" ", "./%s has no such test", pkg)
		}
	}
	for _, m := range mutations {
		t.Run(m.Name, func(t *testing.T) {
			t.Parallel()
			pkg, name, _ := strings.Cut(m.Test, " ")
			out, err := try(pkg, m.Name, name)
			require.Error(t, err, "%s does not notice", m.Test)
			require.Regexp(t, "--- FAIL: "+name+" |unexpected fault address|CUDA_ERROR_ILLEGAL_ADDRESS", out)
		})
	}
}
