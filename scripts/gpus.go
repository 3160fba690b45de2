//go:build ignore

// gpus lists the GPUs that make test-gpu will use, and fails if there is none.
package main

import (
	"fmt"
	"os"

	"github.com/serry-project/serry/internal/compute/gpu"
)

func main() {
	if err := gpu.Load(); err != nil {
		fmt.Fprintf(os.Stderr, "test-gpu: found no GPU: %v\ntest-gpu: make test runs the same tests on a simulated driver\n", err)
		os.Exit(1)
	}
	for _, d := range gpu.Devices() {
		fmt.Printf("test-gpu: %v: %s, CUDA %s\n", d, d.Name, gpu.Version())
	}
}
