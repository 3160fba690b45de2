//go:build (!amd64 && !arm64) || noasm

package vec

import "github.com/serry-project/serry/internal/base/dtype"

const useAsm, slowStreaming = false, false

func kernelOf(from, to dtype.DType, op dtype.ReduceOp) kernel { return 0 }

func (kernel) run(d *byte, s *[8]*byte, k, n int, by float64) {}

func streamLines(d, s *byte, n int) {}

func weightedSumF32(d, terms *byte, k, from, to int, stream bool)  {}
func weightedSumBF16(d, terms *byte, k, from, to int, stream bool) {}
func weightedSumF16(d, terms *byte, k, from, to int, stream bool)  {}

func largestF32(d *float32, s *byte, groups int)  {}
func largestBF16(d *float32, s *byte, groups int) {}
func largestF16(d *float32, s *byte, groups int)  {}

func quantizeF32(d, s *byte, factors *float32, groups int)  {}
func quantizeBF16(d, s *byte, factors *float32, groups int) {}
func quantizeF16(d, s *byte, factors *float32, groups int)  {}
