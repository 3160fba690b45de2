// Package cost predicts the time of prefills and decode steps. A model starts from the figures that the Mooncake paper (FAST'25)
// gives for LLaMA3-70B on 8 A800 GPUs, and is fitted to what an instance does. All times are in seconds.
package cost

import (
	"math"

	"gonum.org/v1/gonum/blas"
	"gonum.org/v1/gonum/blas/blas64"
	"gonum.org/v1/gonum/lapack/lapack64"
)

// The published values. Those for prefill, loading, decoding and the handover are fitted to the paper's Figure 14.
const (
	prefillFixed     = 0.0441
	prefillPerToken  = 1.10623e-4
	prefillPerSquare = 7.57688e-10
	loadPerToken     = 2.48e-6       // loading a cached token from host memory into the GPU
	FetchPerToken    = 327680 / 87e9 // fetching a token's KV bytes from another node, at 4 x 200 Gbit/s
	handoverPerToken = 7.1e-6        // moving a token from the prefiller into the decoder's GPU
	stepFixed        = 26.29e-3
	stepPerToken     = 3.453e-8
)

// batchCost is the extra time of a decode step by batch size, from Vidur's profile of the same model on A100s.
var batchCost = []struct{ size, seconds float64 }{
	{1, 0}, {16, 0.5e-3}, {64, 1.4e-3}, {128, 4.8e-3}, {256, 16.7e-3}, {512, 38.6e-3}, {1024, 82.2e-3},
}

const terms = 5

// Terms are the components of a duration, each as the published values predict it. A Model gives each a weight.
type Terms [terms]float64

// Prefill returns the terms for a prompt of n tokens. cached of them are reused, and fetched of the reused ones come from another node.
func Prefill(n, cached, fetched int) Terms {
	all, reused := float64(n), float64(cached)
	return Terms{prefillFixed, prefillPerToken * (all - reused), prefillPerSquare * (all*all - reused*reused),
		loadPerToken * reused, FetchPerToken * float64(fetched)}
}

// Handover returns the terms of the time from the end of a prefill to the decoder's first token.
func Handover(n int) Terms { return Terms{stepFixed, handoverPerToken * float64(n)} }

// Step returns the terms of one decode step for batch requests, whose contexts add up to the given number of tokens.
func Step(batch, tokens int) Terms {
	size, i := float64(max(batch, 1)), 1
	for i < len(batchCost)-1 && batchCost[i].size < size {
		i++
	}
	a, b := batchCost[i-1], batchCost[i]
	return Terms{stepFixed, stepPerToken * float64(tokens), a.seconds + (b.seconds-a.seconds)*(size-a.size)/(b.size-a.size)}
}

// Sum returns the time that the published values predict.
func (t Terms) Sum() float64 { return t[0] + t[1] + t[2] + t[3] + t[4] }

// Plus returns t + factor*u.
func (t Terms) Plus(factor float64, u Terms) Terms {
	for i := range t {
		t[i] += factor * u[i]
	}
	return t
}

const (
	forgetting = 0.98 // the weight that earlier observations keep with each new one
	ridge      = 0.05 // keeps the shape near the published one where observations do not determine it
	smoothing  = 0.1  // the weight of the newest observation in the scale and the error
	outlier    = 3    // an observation counts as at most this many times longer or shorter than its prediction
)

// Model is a weighted sum of Terms. The weights are a scale, which follows the engine's speed within a few observations, times
// a shape, which is fitted by ridge regression on relative errors with exponential forgetting.
type Model struct {
	scale   float64
	shape   Terms
	floor   float64
	err     float64
	samples int

	gram, factor    [terms * terms]float64 // gram and right are the normal equations; factor and solution are scratch
	right, solution Terms
}

// NewModel returns a model with the published values. Errors are relative to the duration, or to floor if that is longer, so that noise in
// negligible durations does not make the model look wrong.
func NewModel(floor float64) *Model {
	m := &Model{scale: 1, floor: floor}
	for i := range terms {
		m.shape[i], m.gram[i*terms+i], m.right[i] = 1, ridge, ridge
	}
	return m
}

// Predict returns the predicted duration for the given terms.
func (m *Model) Predict(t Terms) float64 {
	w := &m.shape
	return m.scale * (w[0]*t[0] + w[1]*t[1] + w[2]*t[2] + w[3]*t[3] + w[4]*t[4])
}

// Error returns the moving average of |predicted - observed| / max(predicted, observed). 0.5 means wrong by a factor of 2.
func (m *Model) Error() float64 { return m.err }

// Samples returns the number of observations.
func (m *Model) Samples() int { return m.samples }

// Observe fits the model to one more measurement. It ignores times that are not positive and finite.
func (m *Model) Observe(t Terms, seconds float64) {
	predicted := m.Predict(t)
	if !(seconds > 0 && predicted > 0) || math.IsInf(seconds+predicted, 0) {
		return
	}
	m.err += smoothing * (math.Abs(predicted-seconds)/max(predicted, seconds, m.floor) - m.err)
	m.samples++
	by, ratio, step := predicted/m.scale, seconds/predicted, 1/float64(m.samples)
	clamp := func(ratio float64) float64 { return min(max(ratio, 1.0/outlier), outlier) }
	// For the first observations the scale is their geometric mean, so the very first one sets it. Later it is a moving average.
	if step < smoothing {
		ratio, step = clamp(ratio), smoothing
	}
	m.scale *= math.Pow(ratio, step)
	m.fitShape(Terms{}.Plus(1/by, t), clamp(math.Pow(ratio, 1-step)))
}

// fitShape adds the equation shape . x = y, and solves the normal equations. It calls LAPACK directly, because mat.Cholesky
// also estimates the condition number, which takes longer than the rest.
func (m *Model) fitShape(x Terms, y float64) {
	const renewal = (1 - forgetting) * ridge // adds back the part of the ridge that forgetting removes
	for i := range terms {
		m.right[i] = forgetting*m.right[i] + x[i]*y + renewal
		for j := i; j < terms; j++ {
			m.gram[i*terms+j] = forgetting*m.gram[i*terms+j] + x[i]*x[j]
		}
		m.gram[i*terms+i] += renewal
	}
	m.factor, m.solution = m.gram, m.right
	cholesky, ok := lapack64.Potrf(blas64.Symmetric{N: terms, Stride: terms, Uplo: blas.Upper, Data: m.factor[:]})
	if !ok {
		return
	}
	lapack64.Potrs(cholesky, blas64.General{Rows: terms, Cols: 1, Stride: 1, Data: m.solution[:]})
	for i, weight := range m.solution {
		m.shape[i] = max(weight, 0.01) // more work never takes less time
	}
}
