// Package sample chooses the next token from a row of logits. The choice is a pure function of the parameters, the
// position and the logits, with the same result on every machine, so any rank can continue any request.
package sample

import "math"

// Params are the sampling parameters of one request.
type Params struct {
	Temperature float64 // 0 is greedy decoding
	TopK        int     // keep the TopK likeliest tokens; 0 keeps all
	TopP        float64 // among those, keep the fewest whose probabilities sum to at least TopP; 0 and 1 keep all
	Seed        uint64
	Stream      uint64 // selects one of a seed's independent random sequences
}

// Sampler holds scratch memory. The zero value is ready for use by one goroutine.
type Sampler struct {
	heap   []uint64 // max-heap of the keys of the tokens that are not in sorted yet
	sorted []candidate
	logits []float32
	top    float64 // the largest logit
	temp   float64
}

// candidate is a token and its unnormalised probability.
type candidate struct {
	token  int32
	weight float64
}

// Pick returns the token at position pos of a request's output. It inverts the cumulative distribution in order of
// falling logits, and sorts only as many tokens as it visits. Ties go to the lower token, and NaN comes last.
func (s *Sampler) Pick(p *Params, logits []float32, pos int) int32 {
	if !(p.Temperature > 0) {
		return argmax(logits)
	}
	s.reset(logits, p.Temperature)
	keep, sum := len(logits), 0.0
	if p.TopK > 0 && p.TopK < keep {
		keep = p.TopK
		for i := range keep {
			sum += s.at(i).weight
		}
	} else {
		for _, l := range logits {
			sum += s.weight(l)
		}
	}
	if p.TopP > 0 && p.TopP < 1 {
		n, mass, want := 0, 0.0, float64(p.TopP*sum)
		for ; n < keep && (n == 0 || mass < want); n++ {
			mass += s.at(n).weight
		}
		keep, sum = n, mass
	}
	left := float64(uniform(p.Seed, p.Stream, pos) * sum)
	for i := 0; i < keep && sum > 0; i++ {
		c := s.at(i)
		left -= c.weight
		if left < 0 {
			return c.token
		}
	}
	return s.at(0).token // rounding errors carried the draw past the last candidate, or no logit is finite
}

func (s *Sampler) reset(logits []float32, temperature float64) {
	s.heap, s.sorted, s.logits, s.temp = s.heap[:0], s.sorted[:0], logits, temperature
	for i, l := range logits {
		s.heap = append(s.heap, key(l, i))
	}
	for i := len(s.heap)/2 - 1; i >= 0; i-- {
		siftDown(s.heap, i)
	}
	s.top = float64(logits[tokenOf(s.heap[0])])
}

func (s *Sampler) weight(logit float32) float64 { return tableExp((float64(logit) - s.top) / s.temp) }

// at returns the i-th likeliest token.
func (s *Sampler) at(i int) candidate {
	for len(s.sorted) <= i {
		token, last := tokenOf(s.heap[0]), len(s.heap)-1
		s.heap[0] = s.heap[last]
		s.heap = s.heap[:last]
		siftDown(s.heap, 0)
		s.sorted = append(s.sorted, candidate{token, s.weight(s.logits[token])})
	}
	return s.sorted[i]
}

// key packs a logit and its token into an integer that is larger for the token that sorts first.
func key(logit float32, token int) uint64 {
	bits := math.Float32bits(logit)
	switch {
	case logit != logit:
		bits = 0
	case logit == 0: // also -0
		bits = 1 << 31
	default:
		bits ^= uint32(int32(bits)>>31) | 1<<31
	}
	return uint64(bits)<<32 | uint64(^uint32(token))
}

func tokenOf(key uint64) int32 { return int32(^uint32(key)) }

func siftDown(h []uint64, i int) {
	for c := 2*i + 1; c < len(h); i, c = c, 2*c+1 {
		if c+1 < len(h) && h[c+1] > h[c] {
			c++
		}
		if h[i] >= h[c] {
			return
		}
		h[i], h[c] = h[c], h[i]
	}
}

func argmax(logits []float32) int32 {
	best := uint64(0)
	for i, l := range logits {
		best = max(best, key(l, i))
	}
	return tokenOf(best)
}

// Hash returns the 64-bit FNV-1a hash of the bits of a row of logits, taken one float at a time.
func Hash(logits []float32) uint64 {
	h := uint64(14695981039346656037)
	for _, x := range logits {
		h = (h ^ uint64(math.Float32bits(x))) * 1099511628211
	}
	return h
}

// uniform returns a number in [0, 1) from three rounds of splitmix64.
func uniform(seed, stream uint64, pos int) float64 {
	h := mix(mix(mix(seed)^stream) ^ uint64(pos))
	return float64(h>>11) / (1 << 53)
}

func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
