package llm

import (
	"fmt"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
)

// Embed sets x [n][Hidden] to the embeddings of the rows' tokens, which Begin has checked.
func (m *Model) Embed(rows []Row, x []float32) {
	h := m.Hidden
	mustLen("Embed: x", len(x), len(rows)*h)
	for i, r := range rows {
		m.embed.Row(x[i*h:(i+1)*h], int(r.Token))
	}
	for i := range x {
		x[i] *= m.embeddingScale
	}
}

// Attend adds the layer's attention to x [n][Hidden], the rows of b's pass, and writes their keys and values into their
// caches.
func (m *Model) Attend(b *Batch, layer int, x []float32) {
	mustLen("Attend: x", len(x), len(b.rows)*m.Hidden)
	if len(x) == 0 {
		return
	}
	l, d, width := &m.layers[layer], m.HeadDim(), m.qkvWidth()
	qkv := b.multiply(&b.wide, m.normRows(grow(&b.normed, len(x)), x, l.attnNorm), &l.qkv)
	for i, r := range b.rows {
		row, cos, sin := qkv[i*width:(i+1)*width], b.cos[i*d/2:(i+1)*d/2], b.sin[i*d/2:(i+1)*d/2]
		keys, values := row[m.Hidden:][:m.KVHeads*d], row[m.Hidden+m.KVHeads*d:]
		m.rotateHeads(row[:m.Hidden], l.qNorm, cos, sin)
		m.rotateHeads(keys, l.kNorm, cos, sin)
		for head := range m.KVHeads {
			r.Cache.store(r.Pos, layer, head, keys[head*d:][:d], values[head*d:][:d])
		}
	}
	b.attention.run(grow(&b.inner, len(x)), qkv, layer)
	m.Residual(x, b.multiply(&b.normed, b.inner, &l.o))
}

// rotateHeads applies the rotary embedding to each head, after the norm if the model has one.
func (m *Model) rotateHeads(heads, gain, cos, sin []float32) {
	for d := 2 * len(cos); len(heads) > 0; heads = heads[d:] {
		if m.qkNorm {
			kernel.RMSNorm(heads[:d], heads[:d], gain, m.Eps)
		}
		kernel.Rope(heads[:d], cos, sin)
	}
}

// normRows sets y to the RMS norm of each row of x, and returns y.
func (m *Model) normRows(y, x, gain []float32) []float32 {
	for at, h := 0, m.Hidden; at < len(x); at += h {
		kernel.RMSNorm(y[at:at+h], x[at:at+h], gain, m.Eps)
	}
	return y
}

// Route chooses the experts for the rows x [n][Hidden]. It sets xn [n][Hidden] to the normed rows, which are the experts' input. It sets
// experts [n][TopK] to the chosen experts, best first, with ties going to the lower number. It sets weights [n][TopK] to their routing
// weights, which sum to one for each row.
func (m *Model) Route(b *Batch, layer int, x, xn []float32, experts []int32, weights []float32) {
	n, e, k := len(x)/m.Hidden, m.Experts, m.TopK
	mustLen("Route: xn", len(xn), n*m.Hidden)
	mustLen("Route: experts", len(experts), n*k)
	mustLen("Route: weights", len(weights), n*k)
	l := &m.layers[layer]
	logits := b.multiply(&b.wide, m.normRows(xn, x[:len(xn)], l.ffnNorm), &l.router)
	for i := range n {
		topK(experts[i*k:(i+1)*k], weights[i*k:(i+1)*k], logits[i*e:(i+1)*e])
	}
}

// topK picks the largest logits and sets weights to the softmax over them.
func topK(experts []int32, weights, logits []float32) {
	n := 0 // the best n so far are in experts and weights, sorted
	for e, v := range logits {
		if n < len(experts) {
			n++
		} else if !(v > weights[n-1]) {
			continue
		}
		at := n - 1
		for ; at > 0 && v > weights[at-1]; at-- {
			experts[at], weights[at] = experts[at-1], weights[at-1]
		}
		experts[at], weights[at] = int32(e), v
	}
	kernel.Softmax(weights, 1)
	var sum float32
	for _, w := range weights {
		sum += w
	}
	inv := 1 / sum
	for k := range weights {
		weights[k] *= inv
	}
}

// Expert runs expert e on in [n][Hidden], rows that Route has normed, and writes the results to out [n][Hidden]. in and out may be the same
// slice. The error wraps ErrNotResident when this process does not hold the expert.
func (m *Model) Expert(b *Batch, layer, e int, in, out []float32) error {
	if layer < 0 || layer >= m.Layers || e < 0 || e >= m.Experts {
		return fmt.Errorf("layer %d, expert %d: the model has %d layers of %d experts", layer, e, m.Layers, m.Experts)
	}
	x := m.layers[layer].experts[e].Load()
	if x == nil {
		return fmt.Errorf("layer %d, expert %d: %w; load it with LoadExperts or send its rows to a process that holds it", layer, e, ErrNotResident)
	}
	n, f := len(in)/m.Hidden, m.FFN
	mustLen("Expert: in", len(in), n*m.Hidden)
	mustLen("Expert: out", len(out), len(in))
	inner := b.multiply(&b.wide, in, &x.up)
	if m.gated {
		inner = grow(&b.inner, n*f)
		for r := range n {
			kernel.SwiGLU(inner[r*f:][:f], b.wide[2*r*f:], b.wide[(2*r+1)*f:])
		}
	} else {
		kernel.ReLUSquare(inner)
	}
	b.mul.Mul(out, inner, &x.down, b.Threads)
	return nil
}

// Residual adds y, the weighted sum of each row's expert results, to x. Both are [n][Hidden].
func (m *Model) Residual(x, y []float32) {
	mustLen("Residual: y", len(y), len(x))
	kernel.AddScaled(x, y, m.residualScale)
}

// Combine is Residual for expert results y [n][TopK][Hidden] that are not summed yet; weights is [n][TopK].
func (m *Model) Combine(x, y, weights []float32) {
	h, k := m.Hidden, m.TopK
	n := len(x) / h
	mustLen("Combine: y", len(y), n*k*h)
	mustLen("Combine: weights", len(weights), n*k)
	var buffer [256]float32
	for r := range n {
		for at := 0; at < h; at += len(buffer) {
			sum := buffer[:min(len(buffer), h-at)]
			clear(sum)
			for slot := r * k; slot < (r+1)*k; slot++ {
				kernel.AddScaled(sum, y[slot*h+at:][:len(sum)], weights[slot])
			}
			m.Residual(x[r*h+at:][:len(sum)], sum)
		}
	}
}

// Head sets logits [n][Vocab] to the scores of the token that follows each of the rows x [n][Hidden]. Leave out the rows
// whose logits are not needed, and pass the others in one call: each call reads the whole matrix.
func (m *Model) Head(b *Batch, x, logits []float32) {
	n := len(x) / m.Hidden
	mustLen("Head: x", len(x), n*m.Hidden)
	mustLen("Head: logits", len(logits), n*m.Vocab)
	b.mul.Mul(logits, m.normRows(grow(&b.normed, len(x)), x, m.norm), &m.head, b.Threads)
	if divisor := m.logitsDivisor; divisor != 1 {
		for i := range logits {
			logits[i] /= divisor
		}
	}
}

// mustLen panics if a slice has the wrong length, which is a bug in the caller.
func mustLen(what string, got, want int) {
	if got != want {
		panic(fmt.Sprintf("model: %s has %d values, want %d", what, got, want))
	}
}
