package bench

import (
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/base/progress"
)

// shortPromptWords is the length of the prompts in the workloads that measure decoding.
const shortPromptWords = 12

// servingWorkload is a set of requests that are sent at the same time.
type servingWorkload struct {
	name                    string
	requests, words, tokens int
	prefill                 bool // the rate counts prompt tokens instead of generated ones
}

func (cfg *ServingConfig) workloads() []servingWorkload {
	return []servingWorkload{
		{"1 request", 1, shortPromptWords, cfg.AnswerTokens, false},
		{"16 requests", 16, shortPromptWords, cfg.AnswerTokens, false},
		{"prefill", 1, cfg.PrefillWords, 1, true},
	}
}

// tokenRates are the tokens per second of one server on one workload.
type tokenRates struct {
	Median       float64   `json:"tokens_per_s"`
	Runs         []float64 `json:"runs"`
	PromptTokens int       `json:"prompt_tokens"` // the total over all runs
}

func (r tokenRates) String() string {
	return fmt.Sprintf("%.1f (%.1f to %.1f)", r.Median, slices.Min(r.Runs), slices.Max(r.Runs))
}

// throughputRow compares serry's server with vLLM on one workload.
type throughputRow struct {
	Workload string      `json:"workload"`
	Serry    tokenRates  `json:"serry"`
	VLLM     *tokenRates `json:"vllm,omitempty"`
	Ratio    float64     `json:"ratio,omitempty"`
}

// compareThroughput runs one server after the other, so that each has the whole machine.
func compareThroughput(ctx context.Context, o Options, cfg ServingConfig, line *progress.Line) ([]throughputRow, error) {
	line.Keep("starting the server on %s", progress.Count(cfg.Workers, "worker"))
	s, err := startSerry(ctx, o, cfg, cfg.Workers)
	if err != nil {
		return nil, err
	}
	ours, err := measureThroughput(ctx, s.client(), cfg, "serry", line)
	s.stop()
	if err != nil {
		return nil, s.explain(err)
	}
	var theirs []tokenRates
	if cfg.VLLM != "" {
		p, client, err := startVLLM(ctx, cfg, func(d time.Duration) { line.Say("starting vLLM (%v)", d.Round(time.Second)) })
		if err != nil {
			return nil, err
		}
		theirs, err = measureThroughput(ctx, client, cfg, "vLLM", line)
		p.stop()
		if err != nil {
			return nil, p.explain(err)
		}
	}
	return throughputRows(cfg.workloads(), ours, theirs)
}

// throughputRows pairs the rates of both servers; theirs may be nil.
func throughputRows(workloads []servingWorkload, ours, theirs []tokenRates) (rows []throughputRow, err error) {
	for i, w := range workloads {
		row := throughputRow{Workload: w.name, Serry: ours[i]}
		if w.prefill {
			row.Workload += fmt.Sprintf(" of %d tokens", ours[i].PromptTokens/len(ours[i].Runs))
		}
		if theirs != nil {
			if a, b := ours[i].PromptTokens, theirs[i].PromptTokens; a != b {
				return nil, fmt.Errorf("%s: the same prompts have %d tokens in the server and %d in vLLM", w.name, a, b)
			}
			row.VLLM, row.Ratio = &theirs[i], ours[i].Median/theirs[i].Median
		}
		rows = append(rows, row)
	}
	return rows, nil
}

// measureThroughput runs each workload after a short warm-up of the same shape.
func measureThroughput(ctx context.Context, client *servingClient, cfg ServingConfig, who string, line *progress.Line) (all []tokenRates, err error) {
	nextPrompt := 1
	run := func(w servingWorkload) (total tokenUsage, took time.Duration, err error) {
		usages := make([]tokenUsage, w.requests)
		g, ctx := errgroup.WithContext(ctx)
		began := time.Now()
		for i := range usages {
			req := completionRequest{Prompt: servingPrompt(nextPrompt, w.words), MaxTokens: w.tokens}
			nextPrompt++
			g.Go(func() (err error) {
				usages[i], err = client.complete(ctx, req)
				return err
			})
		}
		err = g.Wait()
		took = time.Since(began)
		for _, u := range usages {
			total.Prompt, total.Completion = total.Prompt+u.Prompt, total.Completion+u.Completion
		}
		return total, took, err
	}
	for _, w := range cfg.workloads() {
		warmUp := w
		warmUp.tokens = min(w.tokens, 8)
		if _, _, err := run(warmUp); err != nil {
			return nil, fmt.Errorf("%s: %w", w.name, err)
		}
		var rates tokenRates
		for i := range cfg.Repeat {
			line.Say("%s, %s: run %d of %d", who, w.name, i+1, cfg.Repeat)
			used, took, err := run(w)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", w.name, err)
			}
			counted := used.Completion
			if w.prefill {
				counted = used.Prompt
			}
			rates.Runs = append(rates.Runs, float64(counted)/took.Seconds())
			rates.PromptTokens += used.Prompt
		}
		rates.Median = middle(rates.Runs)
		line.Keep("%s, %s: %v tokens/s", who, w.name, rates)
		all = append(all, rates)
	}
	return all, nil
}
