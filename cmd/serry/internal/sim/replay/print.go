package replay

import (
	"fmt"
	"io"
	"text/tabwriter"
)

func objective(seconds, scale float64, unit string) string {
	if seconds == 0 {
		return "none"
	}
	return fmt.Sprintf("%g %s", seconds*scale, unit)
}

// setting describes what was simulated.
func (s *Study) setting() string {
	c, requests := &s.cfg, fmt.Sprint(s.Requests, " requests")
	if s.Requests == 1 {
		requests = "1 request"
	}
	return fmt.Sprintf("%s at speed %g on %d prefill and %d decode instances. Objectives: TTFT %s, TBT %s. Rejection: %s.", requests,
		c.Speed, c.Prefillers, c.Decoders, objective(c.Policy.TTFT, 1, "s"), objective(c.Policy.TBT, 1000, "ms"), c.Policy.Rejection)
}

// Print writes the study as tables.
func (s *Study) Print(w io.Writer) error {
	fmt.Fprintln(w, "Simulated:", s.setting())
	fmt.Fprintf(w, "The trace was read as %s.\n", s.ReadAs)
	if s.Duration > 0 {
		fmt.Fprintf(w, "It lasts %.6g s as recorded, with %.2f requests per second.\n", s.Duration, float64(s.Requests)/s.Duration)
	} else {
		fmt.Fprintln(w, "All its requests arrive at the same time.")
	}
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', tabwriter.AlignRight)
	table := func(first string, results []Result, name func(*Result) string) {
		if len(results) > 0 {
			fmt.Fprintf(t, "\n%s\twithin objectives\tTTFT s: mean\tp50\tp99\tTBT ms: mean\tp99\thit rate\tprefill s\trejected\twasted s\t\n", first)
		}
		for i := range results {
			r := &results[i]
			fmt.Fprintf(t, "%s\t%.2f%%\t%.2f\t%.2f\t%.2f\t%.1f\t%.1f\t%.1f%%\t%.3f\t%d\t%.0f\t\n", name(r), 100*r.Effective, r.TTFT.Mean, r.TTFT.P50, r.TTFT.P99,
				1000*r.TBT.Mean, 1000*r.TBT.P99, 100*r.HitRate, r.Prefill, r.RejectedTTFT+r.RejectedTBT, r.Wasted)
		}
	}
	table("policy", s.Policies, func(r *Result) string { return string(r.Routing) })
	table("prefill + decode", s.Splits, func(r *Result) string { return fmt.Sprintf("%d + %d", r.Prefillers, r.Decoders) })
	if b := s.BestSplit; b != nil {
		fmt.Fprintf(t, "\nBest split for the policy %s: %d prefill and %d decode instances.\n", b.Routing, b.Prefillers, b.Decoders)
	}
	if len(s.Speeds) > 0 {
		fmt.Fprintf(t, "\npolicy\thighest speed with %g%% within objectives\t\n", 100*Attainment)
	}
	for _, r := range s.Speeds {
		switch r.Speed {
		case 0:
			fmt.Fprintf(t, "%s\tbelow %.3f\t\n", r.Routing, slowest)
		case fastest:
			fmt.Fprintf(t, "%s\t%g or more\t\n", r.Routing, fastest)
		default:
			fmt.Fprintf(t, "%s\t%.2f\t\n", r.Routing, r.Speed)
		}
	}
	if len(s.Cache) > 0 {
		fmt.Fprintln(t, "\ntokens in one LRU cache\thit rate\t")
	}
	for _, p := range s.Cache {
		fmt.Fprintf(t, "%d\t%.1f%%\t\n", p.Tokens, 100*p.Rate)
	}
	return t.Flush()
}
