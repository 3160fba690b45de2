package engine

import (
	"context"
	"runtime"
	"slices"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/internal/sched"
)

// Reference generates a request's tokens in this process, and returns them with the hash of each token's logits. It is the baseline for the
// engine's output, and uses the same model and sampler but no scheduler and no communication. m must hold all experts.
func Reference(ctx context.Context, m *llm.Model, spec sched.Spec) (tokens []int32, hashes []uint64, err error) {
	if err := spec.Check(m.Vocab, m.Context); err != nil {
		return nil, nil, err
	}
	b, cache := m.NewBatch(), m.NewCache()
	defer cache.Release()
	b.Threads = min(runtime.GOMAXPROCS(0), 8)
	var sampler sample.Sampler
	var rows []llm.Row
	for pos, t := range spec.Prompt {
		rows = append(rows, llm.Row{Cache: cache, Pos: pos, Token: t})
	}
	for len(tokens) < spec.MaxTokens {
		if err := ctx.Err(); err != nil {
			return nil, nil, err
		}
		logits, err := m.Step(b, rows)
		if err != nil {
			return nil, nil, err
		}
		logits = logits[len(logits)-m.Vocab:]
		next := sampler.Pick(&spec.Sampling, logits, len(tokens))
		tokens, hashes = append(tokens, next), append(hashes, sample.Hash(logits))
		if slices.Contains(spec.Stop, next) {
			break
		}
		rows = append(rows[:0], llm.Row{Cache: cache, Pos: cache.Len(), Token: next})
	}
	return tokens, hashes, nil
}
