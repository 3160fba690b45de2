package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/cmd/serry/internal/sim/replay"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/proxy/policy"
)

const simReplayHelp = `Replay a trace of requests through the policy of serry proxy, with simulated engines and a virtual clock. The engines take
the times that the Mooncake paper measured for LLaMA3-70B on 8 A800 GPUs. The same flags always give the same result.

TRACE is a file, or - for stdin, with JSON lines, one JSON array, or CSV with a header. It may be compressed with gzip.

  {"timestamp": 0, "input_length": 1100, "output_length": 200, "hash_ids": [0, 1, 2]}

  timestamp      milliseconds (see --seconds), Unix micro- or nanoseconds, or an ISO 8601 time.
                 Also named time, ts, start_time, arrival_time, created or created_at
  input_length   also named input_tokens, prompt_tokens, context_tokens or request_tokens
  output_length  also named output_tokens, completion_tokens, generated_tokens or response_tokens
  hash_ids       numbers or strings; equal ids mean equal prompts up to the end of that block. Also named block_hashes.
                 Without them, no two prompts share a prefix

Case and punctuation in the names do not matter, and the lengths may be inside "usage".

Parts:
  policies  TTFT, TBT, hit rate and rejections of each policy
  split     the first policy on each division of the instances into prefill and decode. The best one has the most
            requests within the objectives, and among equals the 99th percentiles furthest below them
  speed     the highest speed at which 99% of the requests meet both objectives; a rejection is a miss
  cache     the hit rate of one LRU cache, by its capacity

In the tables, "prefill s" is the mean time of a prefill, and "wasted s" the total time of those that a rejection has wasted.`

// simReplayFlags is the command line of serry sim replay.
type simReplayFlags struct {
	cfg                replay.Config
	block, budget      int
	policies, parts    []string
	jsonFile, plotFile string
	quiet, seconds     bool
}

// factorValue is a flag for a factor, which may end in x.
type factorValue struct{ factor *float64 }

func (v factorValue) String() string { return strconv.FormatFloat(*v.factor, 'g', -1, 64) }
func (v factorValue) Type() string   { return "factor" }

func (v factorValue) Set(text string) (err error) {
	if *v.factor, err = strconv.ParseFloat(strings.TrimRight(strings.TrimSpace(text), "xX×"), 64); err != nil {
		return errors.New("want a number such as 2 or 0.5")
	}
	return nil
}

func simReplayCommand() *cobra.Command {
	o := simReplayFlags{cfg: replay.Defaults()}
	cmd := &cobra.Command{
		Use:   "replay TRACE",
		Short: "Compare the proxy's routing policies on a trace of requests",
		Long:  simReplayHelp,
		Example: `  serry sim replay conversation_trace.jsonl --speed 2 --plot replay.svg
  serry sim replay conversation_trace.jsonl --parts speed --policy conductor,least-load`,
		Args: func(_ *cobra.Command, args []string) error {
			switch {
			case len(args) == 0 && o.jsonFile != "":
				return usagef("TRACE is missing: --json took %q as the file for the results; use --json - for stdout", o.jsonFile)
			case len(args) != 1:
				return usagef("want one TRACE, which is a file or - for stdin")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error { return o.run(cmd, args[0]) },
	}
	c, f := &o.cfg, cmd.Flags()
	f.SortFlags = false
	f.StringSliceVar(&o.parts, "parts", []string{"policies", "split"}, "comma-separated parts to run")
	f.StringSliceVar(&o.policies, "policy", []string{"conductor", "paper", "local", "least-load", "round-robin", "random"}, "comma-separated policies")
	f.IntVar(&c.Prefillers, "prefill", c.Prefillers, "number of prefill instances")
	f.IntVar(&c.Decoders, "decode", c.Decoders, "number of decode instances")
	f.Var(factorValue{&c.Speed}, "speed", "how many times faster than recorded the requests arrive")
	f.Var(secondsValue{&c.Policy.TTFT}, "ttft", "objective for the time to the first token; 0 for none")
	f.Var(secondsValue{&c.Policy.TBT}, "tbt", "objective for the time between tokens; 0 for none")
	f.Var(choiceValue[policy.Rejection]{&c.Policy.Rejection, policy.Rejections}, "reject", rejectUsage)
	f.Var(tokensValue{&c.Policy.CacheTokens}, "cache-tokens", "size of each prefill instance's cache")
	f.Var(tokensValue{&c.DecodeTokens}, "decode-tokens", "size of each decode instance's KV memory")
	o.budget = int(c.Policy.Budget)
	f.Var(tokensValue{&o.budget}, "replication-budget", budgetUsage)
	f.Var(factorValue{&c.PrefillScale}, "prefill-scale", "time of a prefill, relative to the paper's")
	f.Var(factorValue{&c.DecodeScale}, "decode-scale", "time of a decode step, relative to the paper's")
	f.IntVar(&o.block, "block", 512, "tokens for each of the trace's hash_ids")
	f.BoolVar(&o.seconds, "seconds", false, "the trace's timestamps are in seconds, not milliseconds")
	f.Uint64Var(&c.Policy.Seed, "seed", c.Policy.Seed, "seed of the policy random")
	f.StringVar(&o.jsonFile, "json", "", jsonUsage)
	f.StringVar(&o.plotFile, "plot", "", "plot the results to this .svg or .png file")
	f.BoolVarP(&o.quiet, "quiet", "q", false, "do not print progress on stderr")
	return cmd
}

// parseChoices parses a flag's list of values, and drops duplicates. An empty list is an error.
func parseChoices[T ~string](flag string, names []string, all []T) (chosen []T, err error) {
	if len(names) == 0 {
		names = []string{""}
	}
	for _, name := range names {
		value, err := policy.Parse(name, all)
		if err != nil {
			return nil, fmt.Errorf("%s %q: %w", flag, name, err)
		}
		if !slices.Contains(chosen, value) {
			chosen = append(chosen, value)
		}
	}
	return chosen, nil
}

func (o *simReplayFlags) check(trace string) error {
	c := &o.cfg
	for _, v := range []struct {
		flag             string
		value, low, high float64
	}{
		{"--prefill", float64(c.Prefillers), 1, 1024}, {"--decode", float64(c.Decoders), 1, 1024}, {"--speed", c.Speed, 0.001, 10000},
		{"--prefill-scale", c.PrefillScale, 0.001, 1000}, {"--decode-scale", c.DecodeScale, 0.001, 1000}, {"--block", float64(o.block), 1, 100000},
	} {
		if !(v.low <= v.value && v.value <= v.high) {
			return fmt.Errorf("%s %g: want %g to %g", v.flag, v.value, v.low, v.high)
		}
	}
	for _, name := range []string{o.jsonFile, o.plotFile} {
		in, _ := os.Stat(trace)
		if out, err := os.Stat(name); err == nil && os.SameFile(in, out) {
			return fmt.Errorf("%s is the trace: give the result another name", name)
		}
	}
	return nil
}

func (o *simReplayFlags) read(cmd *cobra.Command, name string) (*replay.Trace, error) {
	in := cmd.InOrStdin()
	if name != "-" {
		f, err := os.Open(name)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		in = f
	}
	unit := time.Millisecond
	if o.seconds {
		unit = time.Second
	}
	trace, err := replay.ReadIn(in, o.block, unit)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	if trace.MayBeSeconds {
		fmt.Fprintf(cmd.ErrOrStderr(), "warning: %s: the timestamps look like seconds, but are read as milliseconds; if they are seconds, add --seconds\n", name)
	}
	return trace, nil
}

func (o *simReplayFlags) run(cmd *cobra.Command, name string) error {
	routings, badPolicy := parseChoices("--policy", o.policies, policy.Routings)
	parts, badPart := parseChoices("--parts", o.parts, replay.Parts)
	if err := errors.Join(badPolicy, badPart, o.check(name)); err != nil {
		return &exitCode{exitUsage, err}
	}
	if err := checkWorlds(nil, o.plotFile); err != nil {
		return err
	}
	trace, err := o.read(cmd, name)
	if err != nil {
		return err
	}
	s := catch()
	defer s.release()
	file, err := outfile.Open("--json", o.jsonFile)
	if err != nil {
		return err
	}
	defer file.Discard()
	var line *progress.Line
	if !o.quiet {
		line = progress.On(cmd.ErrOrStderr())
	}
	o.cfg.Policy.Budget = float64(o.budget)
	study, err := replay.Examine(s.ctx, trace, o.cfg, routings, parts, func(done, of int) { line.Say("%d of %s", done, progress.Count(of, "experiment")) })
	line.Clear()
	if sig := s.first(); sig != 0 {
		return &exitCode{128 + int(sig), fmt.Errorf("interrupted (%v)", sig)}
	}
	if err == nil && o.jsonFile != "-" {
		err = study.Print(cmd.OutOrStdout())
	}
	if err == nil {
		err = file.JSON(cmd.OutOrStdout(), study)
	}
	if err == nil && o.plotFile != "" {
		err = study.Plot(o.plotFile, name)
	}
	return err
}
