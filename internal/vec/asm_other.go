//go:build !amd64 || noasm

package vec

import "github.com/serry-project/serry/internal/dtype"

const useAsm = false

func kernelOf(from, to dtype.DType, op dtype.ReduceOp) kernel { return 0 }

func (kernel) run(d *byte, s *[8]*byte, k, n int, by float64) {}

func streamLines(d, s *byte, n int) {}
