package bench

import (
	"context"
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"time"
)

//go:embed peers/reno.c
var renoSource string

// useReno makes the processes that are started with o use the congestion control reno, which serry uses on loopback. The other libraries
// have no setting for it, and changing the host's default needs root, so a preloaded library sets it. If that fails, the result gets a
// note.
func (o *Options) useReno(ctx context.Context, r *Result) (cleanup func()) {
	if runtime.GOOS != "linux" { // on other systems serry also uses the host's default
		return func() {}
	}
	dir, err := os.MkdirTemp("", "serry-bench-")
	library := filepath.Join(dir, "reno.so")
	if err == nil {
		err = buildReno(ctx, library)
	}
	if err == nil {
		preload := "LD_PRELOAD="
		for _, variable := range os.Environ() {
			if strings.HasPrefix(variable, "LD_PRELOAD=") {
				preload = variable + " "
			}
		}
		r.Congestion, o.env = "reno", []string{preload + library}
	} else {
		r.note("serry used the congestion control reno on loopback, and the other libraries the host's default: %v", err)
	}
	return func() {
		o.env = nil
		_ = os.RemoveAll(dir)
	}
}

// buildReno compiles the library and checks that it loads, because the dynamic linker only warns about one that does not.
func buildReno(ctx context.Context, library string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	compile := exec.CommandContext(ctx, "sh", "-c", `${CC:-cc} -shared -fPIC -x c -o "$0" -`, library)
	compile.Stdin = strings.NewReader(renoSource)
	out, err := compile.CombinedOutput()
	if err != nil {
		return fmt.Errorf("changing theirs needs a C compiler: %w: %s", err, lastLines(string(out)))
	}
	load := exec.CommandContext(ctx, "sh", "-c", ":")
	load.Env = []string{"LD_PRELOAD=" + library}
	out, err = load.CombinedOutput()
	if err != nil || len(out) > 0 {
		return fmt.Errorf("cannot preload %s; set TMPDIR to a directory that allows execution: %s", library, lastLines(string(out)))
	}
	return nil
}
