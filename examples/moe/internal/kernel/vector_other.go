//go:build !amd64 || noasm

package kernel

import "math"

func detect() instructionSet { return pureGo }

func (p *Product) runVector() { panic("no vector kernels in this build") }

func scaleVector(y, x, gain []float32, scale float32) (done int) { return 0 }
func gateVector(y, gate, up []float32) (done int)                { return 0 }
func expVector(y, x []float32, scale, shift float32) (done int)  { return 0 }
func maxVector(x []float32) (top float32, done int)              { return float32(math.Inf(-1)), 0 }
