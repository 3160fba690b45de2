//go:build linux && cgo

package main_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestExpertsExample(t *testing.T) {
	require.Contains(t, harness.RepairAndReplace(t, program(t, "examples/experts.c")), "repairing")
}

func TestReplacement(t *testing.T) {
	long.Slow(t)
	bin := program(t, "testdata/replaced.c")
	for _, name := range []string{"loads", "original", "again"} {
		t.Run(name, func(t *testing.T) { well(t, run(t, 3, nil, bin, name)) })
	}
}
