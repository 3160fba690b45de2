package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/examples/moe/serve"

	"gonum.org/v1/plot/vg"
)

// rankReport is one rank's share of the work. A killed process reports no statistics, so only the rank's last process counts.
type rankReport struct {
	Rank int `json:"rank"`
	serve.Stats
	RemoteShare float64 `json:"remote_share"` // the fraction of its requests' expert rows that other ranks computed
}

// report is the content of report.json.
type report struct {
	World       int          `json:"world"`
	Links       string       `json:"links"`
	Replicas    int          `json:"replicas"`
	Model       string       `json:"model_sha256"`
	Prompts     int          `json:"prompts"`
	Max         int          `json:"max"`
	Temperature float64      `json:"temperature"`
	TopK        int          `json:"top_k"`
	Seed        uint64       `json:"seed"`
	Tokens      int          `json:"tokens"`
	Identical   bool         `json:"identical"`
	Differs     []string     `json:"differs,omitempty"`
	LostMass    float64      `json:"lost_mass"`
	Kills       []kill       `json:"kills"`
	Rejoins     []rejoin     `json:"rejoins"`
	Restored    int          `json:"restored_tokens"`
	Recomputed  int          `json:"recomputed_tokens"`
	Before      float64      `json:"tokens_per_s_before"`
	During      float64      `json:"tokens_per_s_during"` // from the first kill to the last rejoin
	After       float64      `json:"tokens_per_s_after"`
	Seconds     float64      `json:"seconds"`
	RemoteShare float64      `json:"remote_share"` // the fraction of all expert rows that a rank other than the request's owner computed
	Ranks       []rankReport `json:"ranks"`
}

// report builds the report of the run. All ranks must have exited.
func (w *watcher) report(o options, kills []*kill, rejoins []rejoin) *report {
	w.mu.Lock()
	defer w.mu.Unlock()
	differs := w.verdict()
	r := &report{
		World: o.ranks, Links: o.links, Replicas: o.replicas, Prompts: len(w.prompts), Max: o.maxTokens,
		Temperature: o.sampling.Temperature, TopK: o.sampling.TopK, Seed: o.sampling.Seed,
		Identical: len(differs) == 0, Differs: differs, Kills: []kill{}, Rejoins: append([]rejoin{}, rejoins...),
	}
	for i, a := range w.final {
		if a != nil { // the full answer may have one token more than the token events delivered
			w.text[i], w.hashes[i] = a.Text, a.Hashes
			r.LostMass += a.Lost
		}
		r.Tokens += len(w.hashes[i])
	}
	for _, k := range kills {
		k.measureRecovery(w)
		r.Kills = append(r.Kills, *k)
	}
	for i := range r.Rejoins {
		j := &r.Rejoins[i]
		j.PauseMs = ms(longestGap(w.times, j.joining, j.at))
	}
	for _, step := range w.restored {
		for _, x := range step {
			r.Restored, r.Recomputed = r.Restored+x.Tokens, r.Recomputed+x.Recomputed
		}
	}
	slices.SortFunc(r.Kills, func(a, b kill) int { return a.at.Compare(b.at) })
	slices.SortFunc(r.Rejoins, func(a, b rejoin) int { return a.at.Compare(b.at) })
	if begin, end := w.span(); !end.IsZero() {
		r.Seconds = end.Sub(begin).Seconds()
		first, last := end, end
		if len(r.Kills) > 0 {
			first = r.Kills[0].at
		}
		if len(r.Rejoins) > 0 {
			last = r.Rejoins[len(r.Rejoins)-1].at
		}
		r.Before, r.During, r.After = w.rate(begin, first), w.rate(first, last), w.rate(last, end)
	}
	rows, remote := int64(0), int64(0)
	for k := range o.ranks {
		x := rankReport{Rank: k}
		if s := w.stats[k]; s != nil {
			x.Stats = *s
			rows, remote = rows+s.Rows, remote+s.RemoteRows
			x.RemoteShare = share(s.RemoteRows, s.Rows)
		}
		r.Ranks = append(r.Ranks, x)
	}
	r.RemoteShare = share(remote, rows)
	return r
}

// verdict returns nil if the answers are identical to the reference, and otherwise an error that wraps errDiffers.
func (r *report) verdict() error {
	if r.Identical {
		return nil
	}
	if r.LostMass == 0 {
		return errDiffers
	}
	var down []int
	for _, k := range r.Kills {
		if len(k.down) > len(down) {
			down = k.down
		}
	}
	return fmt.Errorf("%w: ranks %v were down at the same time and held the only replicas of some experts: with %d replicas, at most %d ranks may be down",
		errDiffers, down, r.Replicas, r.Replicas-1)
}

// rejoinAfter returns the first rejoin of a killed rank after the kill, or nil if there was none.
func (r *report) rejoinAfter(k *kill) *rejoin {
	for i := range r.Rejoins {
		if j := &r.Rejoins[i]; j.Rank == k.Rank && j.at.After(k.at) {
			return j
		}
	}
	return nil
}

// longestGap returns the longest interval between two consecutive times that overlaps a period.
func longestGap(times []time.Time, from, to time.Time) (gap time.Duration) {
	times = slices.SortedFunc(slices.Values(times), time.Time.Compare)
	for i := 1; i < len(times); i++ {
		if times[i].After(from) && times[i-1].Before(to) {
			gap = max(gap, times[i].Sub(times[i-1]))
		}
	}
	return gap
}

func share(part, all int64) float64 {
	if all == 0 {
		return 0
	}
	return float64(part) / float64(all)
}

// span returns the times of the first and the last generated token. The caller must hold the lock.
func (w *watcher) span() (begin, end time.Time) {
	for _, t := range w.times {
		if begin.IsZero() || t.Before(begin) {
			begin = t
		}
		if t.After(end) {
			end = t
		}
	}
	return begin, end
}

// results is the folder into which the demo writes its result files.
type results struct{ dir string }

var resultFiles = []string{"report.json", "answers.txt", "timeline.svg", "timeline.png"}

// maxResultBytes is an upper bound on the total size of the result files, in bytes.
const maxResultBytes = 512 << 10

// newResults creates the folder, removes the results of an earlier run, and checks that there is room for new ones, so that a full disk is
// noticed before the run and not after it.
func newResults(dir string) (*results, error) {
	fail := func(err error) (*results, error) { return nil, fmt.Errorf("--out: %w", err) }
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return fail(err)
	}
	r := &results{dir}
	for _, name := range resultFiles {
		if err := os.Remove(r.path(name)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fail(err)
		}
	}
	if err := r.put("probe", make([]byte, maxResultBytes)); err != nil {
		return fail(err)
	}
	return r, os.Remove(r.path("probe"))
}

func (r *results) path(name string) string { return filepath.Join(r.dir, name) }

// put writes a file atomically.
func (r *results) put(name string, b []byte) error {
	part := r.path("." + name + ".part")
	err := os.WriteFile(part, b, 0o644)
	if err == nil {
		err = os.Rename(part, r.path(name))
	}
	if err != nil {
		_ = os.Remove(part)
	}
	return err
}

// write writes all result files. If one fails, it removes the others.
func (r *results) write(w *watcher, rep *report) error {
	files := map[string][]byte{"answers.txt": w.answersText()}
	b, err := json.MarshalIndent(rep, "", "  ")
	if err != nil {
		return err
	}
	files["report.json"] = append(b, '\n')
	p, err := w.timeline(rep)
	if err != nil {
		return fmt.Errorf("drawing the timeline: %w", err)
	}
	for _, format := range []string{"svg", "png"} {
		wt, err := p.WriterTo(26*vg.Centimeter, 13*vg.Centimeter, format)
		if err != nil {
			return fmt.Errorf("drawing the timeline: %w", err)
		}
		var b bytes.Buffer
		if _, err := wt.WriteTo(&b); err != nil {
			return fmt.Errorf("drawing the timeline: %w", err)
		}
		files["timeline."+format] = b.Bytes()
	}
	for _, name := range resultFiles {
		if err := r.put(name, files[name]); err != nil {
			for _, name := range resultFiles {
				_ = os.Remove(r.path(name))
			}
			return fmt.Errorf("writing the results: %w", err)
		}
	}
	return nil
}

// answersText returns the content of answers.txt: every prompt with its full answer.
func (w *watcher) answersText() []byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	var b strings.Builder
	for i, t := range w.text {
		fmt.Fprintf(&b, "=== %d: the prompt\n%s\n=== %d: the answer, %d bytes\n%s\n\n", i, clean(w.prompts[i]), i, len(t), clean(string(t)))
	}
	return []byte(b.String())
}

// summary prints the beginning of each answer and the main figures of the report.
func (w *watcher) summary(out io.Writer, r *report, dir string) {
	for i, t := range w.text {
		fmt.Fprintf(out, "#%-2d %s\n", i, head(oneLine(w.prompts[i]), 80))
		shown := 0
		for l := range strings.Lines(clean(string(t))) {
			l = strings.TrimRight(l, " \n")
			if l != "" && shown < summaryLines {
				fmt.Fprintf(out, "    %s\n", head(l, 80))
				shown++
			}
		}
	}
	fmt.Fprintln(out)
	if len(r.Kills) > 0 {
		fmt.Fprintf(out, "lost KV caches: %d positions restored from the store, %d recomputed\n", r.Restored, r.Recomputed)
		fmt.Fprintf(out, "%s per second: %.0f before the kills, %.0f during recovery, %.0f after\n", w.unit, r.Before, r.During, r.After)
	} else {
		fmt.Fprintf(out, "%s per second: %.0f\n", w.unit, r.Before)
	}
	for _, k := range r.Ranks {
		fmt.Fprintf(out, "rank %d: %.1f/%.1f MiB of experts, %.0f %% of its rows computed elsewhere, %.1f MiB sent\n",
			k.Rank, mib(k.ExpertBytes), mib(k.AllExperts), 100*k.RemoteShare, mib(k.LinkBytes))
	}
	fmt.Fprintf(out, "all ranks: %.0f %% of the rows computed elsewhere\n", 100*r.RemoteShare)
	for _, d := range r.Differs {
		fmt.Fprintln(out, "  differs:", clean(d))
	}
	if r.LostMass > 0 {
		fmt.Fprintf(out, "some experts had no live replica: routing weights with a sum of %.4g were left out\n", r.LostMass)
	}
	fmt.Fprintf(out, "%d %s; report, answers, timeline: %s\n", r.Tokens, w.unit, dir)
	fmt.Fprintln(out)
	for i := range r.Kills {
		fmt.Fprintln(out, r.describe(&r.Kills[i]))
	}
	fmt.Fprintf(out, "identical to a single process, every byte and every logit's bits: %v\n", r.Identical)
}

// describe says in one line who was killed, and for how long the others paused.
func (r *report) describe(k *kill) string {
	line := fmt.Sprintf("killed rank %d: ", k.Rank)
	if !k.Planned {
		line = fmt.Sprintf("rank %d ended by %s, not by the demo: ", k.Rank, k.Signal)
	}
	if k.Epoch == 0 {
		return line + k.String()
	}
	line += fmt.Sprintf("the others paused for %.0f ms", math.Ceil(k.ResumeMs))
	if j := r.rejoinAfter(k); j != nil && j.PauseMs > 0 {
		line += fmt.Sprintf(", and for %.0f ms while its replacement joined", math.Ceil(j.PauseMs))
	}
	return line
}

// summaryLines is how many non-empty lines of each answer the summary shows.
const summaryLines = 3

// head shortens s to at most n runes, with an ellipsis in place of its end.
func head(s string, n int) string {
	if r := []rune(s); len(r) > n {
		return string(r[:n-1]) + "…"
	}
	return s
}
