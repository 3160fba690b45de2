//go:build linux && cgo

package main_test

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestGPU(t *testing.T) {
	long.Slow(t)
	var env []string
	if !gputest.Real() {
		path, err := gputest.Path()
		require.NoError(t, err)
		t.Setenv("LIBRARY_PATH", filepath.Dir(path))
		env = append(env, "LD_LIBRARY_PATH="+filepath.Dir(path))
	}
	bin := program(t, "testdata/gpu.c", "-l:libcuda.so.1")
	for _, links := range []string{"auto", "tcp"} {
		env := append(env, "SERRY_LINKS="+links)
		t.Run(links+"/operations", func(t *testing.T) { well(t, run(t, 3, env, bin, "operations")) })
		t.Run(links+"/experts", func(t *testing.T) { well(t, run(t, 3, env, bin, "experts")) })
		t.Run(links+"/loss", func(t *testing.T) { well(t, run(t, 3, env, bin, "loss"), 1) })
	}
	t.Run("refusals", func(t *testing.T) { well(t, run(t, 3, env, bin, "refusals")) })
	if !gputest.Real() {
		t.Run("old driver", func(t *testing.T) {
			well(t, run(t, 1, append(env, "SERRY_TEST_CUDA_VERSION=11080"), bin, "old_driver"))
		})
	}
}
