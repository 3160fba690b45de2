//go:build linux && cgo

package main_test

import "testing"

func TestProbation(t *testing.T) { well(t, run(t, 3, nil, program(t, "testdata/probation.c"))) }
