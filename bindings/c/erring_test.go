//go:build linux && cgo

package main_test

import (
	"testing"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestErringRank(t *testing.T) {
	long.Slow(t)
	bin := program(t, "testdata/erring.c")
	for _, name := range []string{"layers", "step", "subgroup", "mismatch"} {
		t.Run(name, func(t *testing.T) { well(t, run(t, 3, nil, bin, name)) })
	}
}
