//go:build linux && cgo

package main_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestExpertsExample(t *testing.T) {
	require.Contains(t, harness.RepairAndReplace(t, program(t, "examples/experts.c")), "repairing")
}

// A handler without SA_ONSTACK overwrites a goroutine's stack, but only if the signal happens to hit one.
func TestExamplesInstallHandlersOnTheSignalStack(t *testing.T) {
	files, err := filepath.Glob("examples/*.c")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		require.NotRegexp(t, `\bsignal\(`, string(text), "%s: use sigaction with SA_ONSTACK", file)
	}
}

func TestReplacement(t *testing.T) {
	long.Slow(t)
	bin := program(t, "testdata/replaced.c")
	for _, name := range []string{"loads", "original", "again"} {
		t.Run(name, func(t *testing.T) { well(t, run(t, 3, nil, bin, name)) })
	}
}
