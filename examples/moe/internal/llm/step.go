package llm

// stepScratch is the scratch memory that Step needs in addition to that of the stages.
type stepScratch struct {
	x, xn, y, weights, logits []float32
	gathered                  []float32 // the rows of one expert
	experts                   []int32
	slots                     [][]int32 // by expert: the indices row*TopK+k that are routed to it
}

// Step runs one whole pass over the rows in this process and commits it. It is the reference that any distribution of
// the stages must equal bit for bit. It returns the logits [n][Vocab], valid until b's next use. After an error, which
// names the row or the missing expert, no cache has changed its length.
func (m *Model) Step(b *Batch, rows []Row) ([]float32, error) {
	x, err := m.Forward(b, rows)
	if err != nil {
		return nil, err
	}
	logits := grow(&b.step.logits, len(rows)*m.Vocab)
	m.Head(b, x, logits)
	return logits, nil
}

// Forward is Step without the head: it returns the rows [n][Hidden] that Head takes, valid until b's next pass.
func (m *Model) Forward(b *Batch, rows []Row) ([]float32, error) {
	if err := b.Begin(rows); err != nil {
		return nil, err
	}
	n, h, k, s := len(rows), m.Hidden, m.TopK, &b.step
	x, xn, y := grow(&s.x, n*h), grow(&s.xn, n*h), grow(&s.y, n*k*h)
	experts, weights := grow(&s.experts, n*k), grow(&s.weights, n*k)
	m.Embed(rows, x)
	for l := range m.Layers {
		m.Attend(b, l, x)
		m.Route(b, l, x, xn, experts, weights)
		if err := m.runExperts(b, l, xn, experts, y); err != nil {
			return nil, err
		}
		m.Combine(x, y, weights)
	}
	b.Commit()
	return x, nil
}

// runExperts gathers each expert's rows, runs the expert once and scatters its results into y.
func (m *Model) runExperts(b *Batch, layer int, xn []float32, experts []int32, y []float32) error {
	h, k, s := m.Hidden, m.TopK, &b.step
	for e := range grow(&s.slots, m.Experts) {
		s.slots[e] = s.slots[e][:0]
	}
	for i, e := range experts {
		s.slots[e] = append(s.slots[e], int32(i))
	}
	for e, slots := range s.slots {
		if len(slots) == 0 {
			continue
		}
		rows := grow(&s.gathered, len(slots)*h)
		for i, slot := range slots {
			copy(rows[i*h:(i+1)*h], xn[int(slot)/k*h:])
		}
		if err := m.Expert(b, layer, e, rows, rows); err != nil {
			return err
		}
		for i, slot := range slots {
			copy(y[int(slot)*h:][:h], rows[i*h:])
		}
	}
	return nil
}
