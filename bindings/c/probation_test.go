//go:build linux && cgo

package main_test

import (
	"testing"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestProbation(t *testing.T) {
	long.Slow(t)
	well(t, run(t, 3, nil, program(t, "testdata/probation.c")))
}
