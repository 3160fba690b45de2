//go:build linux && cgo

// The tests are in a package of their own, so that go test does not run cgo on the library a second time.
package main_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The tests build the library as everybody does (build.sh), and run programs in C against it.

var built string // the folder with the library and the programs

func TestMain(m *testing.M) {
	var err error
	if built, err = os.MkdirTemp("", "serry-c-"); err != nil {
		panic(err)
	}
	code := m.Run()
	_ = os.RemoveAll(built)
	os.Exit(code)
}

var library = sync.OnceValues(func() (string, error) {
	// With full paths, the build shares Go's cache with the tests.
	out, err := exec.Command("./build.sh", built, "-trimpath=false").CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("build.sh: %w\n%s", err, out)
	}
	return filepath.Join(built, "libserry.so.0"), nil
})

// program compiles a source in C or C++ with these flags, and returns it.
func program(t *testing.T, source string, flags ...string) string {
	t.Helper()
	lib, err := library()
	require.NoError(t, err)
	compiler, std := "gcc", "-std=c2x"
	if filepath.Ext(source) == ".cpp" {
		compiler, std = "g++", "-std=c++23"
	}
	if _, err := exec.LookPath(compiler); err != nil {
		t.Skipf("no %s", compiler)
	}
	bin := filepath.Join(built, strings.Join(append([]string{filepath.Base(source)}, flags...), ""))
	args := append([]string{std, "-Wall", "-Wextra", "-Werror", "-pedantic", "-g", "-I.", source, "-o", bin, lib, "-Wl,-rpath," + built}, flags...)
	out, err := exec.Command(compiler, args...).CombinedOutput()
	if err != nil && bytes.Contains(out, []byte("san")) && len(flags) > 0 {
		t.Skipf("%s has no %v: %s", compiler, flags, out)
	}
	require.NoError(t, err, "%s", out)
	return bin
}

// rank is how a process of a run ended.
type rank struct {
	out string
	err error
}

// run starts a program as so many ranks, and waits for all.
func run(t *testing.T, ranks int, env []string, bin string, args ...string) []rank {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	rs := make([]rank, ranks)
	meet := "SERRY_RENDEZVOUS=file://" + filepath.Join(t.TempDir(), "meet")
	var wg sync.WaitGroup
	for i := range rs {
		cmd := exec.CommandContext(ctx, bin, args...)
		// What the Go runtime maps, ThreadSanitizer takes for a write, and sees nothing of what orders it.
		cmd.Env = append(append(os.Environ(), meet, "TSAN_OPTIONS=ignore_noninstrumented_modules=1", "SERRY_FR_DIR=off", fmt.Sprint("RANK=", i), fmt.Sprint("WORLD_SIZE=", ranks)), env...)
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // with it go the children that it leaves
		cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
		var out bytes.Buffer
		cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &out, &out, 100*time.Millisecond
		require.NoError(t, cmd.Start())
		wg.Go(func() {
			err := cmd.Wait()
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
			if errors.Is(err, exec.ErrWaitDelay) { // a child has the output still
				err = nil
			}
			rs[i] = rank{out.String(), err}
		})
	}
	wg.Wait()
	return rs
}

// well wants all ranks to have ended well, but for those that killed themselves.
func well(t *testing.T, rs []rank, killed ...int) {
	t.Helper()
	for i, r := range rs {
		want := error(nil)
		for _, k := range killed {
			if k == i {
				want = errors.New("signal: killed")
			}
		}
		if want == nil {
			require.NoError(t, r.err, "rank %d:\n%s", i, r.out)
		} else {
			require.EqualError(t, r.err, want.Error(), "rank %d:\n%s", i, r.out)
		}
	}
}
