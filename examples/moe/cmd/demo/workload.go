package main

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"slices"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/batch"
	"github.com/serry-project/serry/examples/moe/internal/kvstore"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/source"
	"github.com/serry-project/serry/examples/moe/serve"
	"github.com/serry-project/serry/internal/model/tokenizer"
)

// Defaults for a Hugging Face model, whose steps take far longer than those of the byte model.
const (
	chatPrompts  = 8
	chatMax      = 96
	chatPatience = 2 * time.Minute
)

// workload holds the model and the prompts of a run, and the reference answers that a single process computes.
type workload struct {
	src        *source.Model
	job        job
	prompts    []string
	unit       string // what a token is called
	digest     string
	want       []serve.Answer
	tokens     [][]int32 // the tokens of each answer in want
	total      int       // tokens in all answers
	storeBytes int64     // the size of the store for copies of the KV caches
}

// newWorkload finds the model, sets the defaults in o that depend on it, and tokenizes the prompts.
func newWorkload(ctx context.Context, o *options, progress io.Writer) (l *workload, err error) {
	l = &workload{unit: "bytes", prompts: prompts}
	if o.model != "" {
		l.src, err = source.Open(ctx, o.model, progress)
	} else {
		l.src, err = source.Local(o.weights)
	}
	if err != nil {
		return nil, err
	}
	chat, tok := l.src.Architecture != llm.ByteModel, l.src.Tokenizer
	if chat {
		l.unit, l.prompts = "tokens", questions
		if !o.given("prompts") {
			o.prompts = chatPrompts
		}
		if !o.given("max") {
			o.maxTokens = chatMax
		}
		if !o.given("patience") {
			o.patience = chatPatience
		}
	}
	l.prompts = l.prompts[:o.prompts]
	l.job = job{Weights: l.src.Path, Batch: batch.Config{Max: o.maxTokens, Stop: tok.EOS(), Replicas: o.replicas, Rows: batch.DefaultRows}}
	b := &l.job.Batch
	b.Sampling.Temperature, b.Sampling.TopK, b.Sampling.Seed = o.sampling.Temperature, o.sampling.TopK, o.sampling.Seed
	if chat {
		b.Cores = runtime.GOMAXPROCS(0)
	}
	for _, text := range l.prompts {
		if chat { // without a system message a template may insert today's date
			text, err = tok.Chat([]tokenizer.Message{{Role: "system", Content: "You are a helpful assistant."}, {Role: "user", Content: text}})
			if err != nil {
				return nil, err
			}
		}
		ids, err := tok.Encode(text)
		if err != nil {
			return nil, err
		}
		b.Prompts = append(b.Prompts, slices.Concat(l.src.Start, ids))
	}
	kv := int64(0)
	for _, p := range b.Prompts {
		kv += int64(min(len(p)+min(o.maxTokens, l.src.Context), l.src.Context)) * l.src.KVBytesPerToken()
	}
	l.storeBytes = kvstore.SizeFor(kv)
	if err := llm.CheckMemory(fmt.Sprintf("%d workers", o.ranks), l.src.WeightBytes(o.ranks, o.replicas)+kv+l.storeBytes); err != nil {
		return nil, fmt.Errorf("%w (lower --ranks or --replicas)", err)
	}
	return l, nil
}

// answer loads the whole model and answers the prompts in this process, for comparison.
func (l *workload) answer(ctx context.Context, o options, show io.Writer) error {
	m, err := llm.Load(l.src.Path, nil)
	if err != nil {
		return err
	}
	l.digest = fmt.Sprintf("%x", m.Digest)
	if o.flip >= 0 {
		if l.job.Flip, err = findFlip(ctx, m, l.job.Batch, o.ranks, o.flip); err != nil {
			return err
		}
	}
	fmt.Fprintf(show, "model: %d layers of %d experts (top %d), hidden %d, %.1f MiB of experts\n",
		m.Layers, m.Experts, m.TopK, m.Hidden, mib(m.ResidentExpertBytes()))
	begin, counts := time.Now(), isTerminal(show) && !o.plain
	shown := begin
	l.want, l.tokens, err = batch.Reference(ctx, m, l.job.Batch, l.src.Tokenizer.TokenBytes, func(done int) {
		if counts {
			fmt.Fprintf(show, "\rsingle process: %d of %d prompts", done, len(l.prompts))
		} else if time.Since(shown) > 5*time.Second {
			shown = time.Now()
			fmt.Fprintf(show, "single process: %d of %d prompts\n", done, len(l.prompts))
		}
	})
	if err != nil {
		return err
	}
	for _, t := range l.tokens {
		l.total += len(t)
	}
	if counts {
		fmt.Fprint(show, "\r"+eraseEnd)
	}
	fmt.Fprintf(show, "single process: %d prompts answered for comparison, %d %s in %.1f s\n", len(l.want), l.total, l.unit, time.Since(begin).Seconds())
	return nil
}

// watcher returns a watcher that expects the workload's answers.
func (l *workload) watcher(scr screen, ranks int) *watcher {
	w := newWatcher(scr, l.prompts, l.want, ranks, l.total)
	w.unit, w.wantTokens = l.unit, l.tokens
	w.decode = func(token int32) []byte { return l.job.Batch.Text(l.src.Tokenizer.TokenBytes, token) }
	return w
}
