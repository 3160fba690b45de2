//go:build !amd64 || noasm

package vec

import "github.com/serry-project/serry/internal/dtype"

const useAsm = false

func hasAsm(dtype.DType, dtype.ReduceOp) bool                                { return false }
func reduceAsm(dtype.DType, dtype.ReduceOp, *byte, *[8]*byte, int, int, int) {}
func widenAsm(dtype.DType, *byte, *[8]*byte, int)                            {}
func narrowAsm(dtype.DType, *byte, *[8]*byte, int, int)                      {}
func scaleAsm(dtype.DType, *byte, *byte, int, float64)                       {}

func streamLines(d, s *byte, n int) {}
