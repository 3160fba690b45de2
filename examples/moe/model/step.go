package model

import "fmt"

// Step runs one whole pass over the rows in this process and commits it. It is the reference that any distribution of the stages must equal
// bit for bit. It returns the logits [n][Vocab], valid until b's next use. After an error, which names the row or the missing expert, no
// cache has changed its length.
func (m *Model) Step(b *Batch, rows []Row) ([]float32, error) {
	return m.llm.Step(b.llm, b.widen(rows))
}

// Argmax returns the index of the largest of one row's logits. Ties go to the lowest index.
func Argmax(logits []float32) byte {
	best := 0
	for i, v := range logits {
		if v > logits[best] {
			best = i
		}
	}
	return byte(best)
}

// Prompt returns the tokens of a text: a zero byte and the text's own bytes.
func Prompt(text string) []byte { return append([]byte{0}, text...) }

// Greedy continues the text by up to n bytes, always choosing the likeliest one. It stops early when the context is full, or when the model
// predicts the end of the text, a zero byte that is not returned. It fails if the prompt does not fit the context or an expert is not
// resident.
func (m *Model) Greedy(text string, n int) ([]byte, error) {
	tokens := Prompt(text)
	if len(tokens) > m.Context {
		return nil, fmt.Errorf("the prompt of %d bytes does not fit the context of %d; shorten it to %d", len(text), m.Context, m.Context-1)
	}
	b, c := m.NewBatch(), m.NewCache()
	var rows []Row
	for i, t := range tokens {
		rows = append(rows, Row{Cache: c, Pos: i, Token: t})
	}
	var out []byte
	for len(out) < n {
		logits, err := m.Step(b, rows)
		if err != nil {
			return nil, err
		}
		next := Argmax(logits[len(logits)-m.Vocab:])
		if next == 0 {
			break
		}
		out = append(out, next)
		if c.Len() == m.Context {
			break
		}
		rows = append(rows[:0], Row{Cache: c, Pos: c.Len(), Token: next})
	}
	return out, nil
}
