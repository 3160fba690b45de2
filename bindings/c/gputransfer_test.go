//go:build linux && cgo

package main_test

import (
	"testing"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

func TestGPUEngineAndStore(t *testing.T) {
	gputest.Use(t)
	well(t, run(t, 1, nil, program(t, "testdata/gpu_transfer.c", "-ldl")))
}
