package bench

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	beginRun = "<!-- run -->"
	endRun   = "<!-- end -->"
)

func readRecord(text []byte) (*record, error) {
	x := &record{}
	if err := json.Unmarshal(text, x); err != nil {
		return nil, fmt.Errorf("want the JSON of serry bench peers: %w", err)
	}
	if x.Name != "peers" {
		return nil, fmt.Errorf("want the JSON of serry bench peers, not of %q", x.Name)
	}
	return x, nil
}

// report goes by way of the JSON, so that it gives the same page later.
func (r *Result) report(file string) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	x, err := readRecord(text)
	if err != nil {
		return err
	}
	return x.report(file)
}

// report writes the ratios into a page in Markdown, and beside it a plot and a page with all times for each operation.
func (x *record) report(file string) error {
	var b strings.Builder
	fmt.Fprintf(&b, "%s; %d cores used, %d rounds. Others used %.0f %% of the processors meanwhile", x.Machine, x.Cores, x.Args.Turns.Rounds, 100*x.Others)
	if x.Others > 0.1 {
		b.WriteString(": these are not the times of the machine, and the run has to be made again when it is quiet")
	}
	b.WriteString(".\n\n")
	for _, v := range x.Violations {
		fmt.Fprintf(&b, "- VIOLATION: %s\n", v)
	}
	for _, l := range slices.Concat(x.Notes, summary(x.Ratios)) {
		fmt.Fprintf(&b, "- %s\n", l)
	}
	fmt.Fprintf(&b, "- %d groups of serry went on after one of their ranks was killed\n", x.Survived)
	b.WriteString("\nA cell has the bar, then serry's time by the best peer's. **Missed** is heavy, with the ratio of the means where only that misses.\n")
	sheets := x.sheets()
	for _, op := range append(slices.Clone(collectiveOps), opSend) {
		times := ""
		for _, s := range sheets {
			if s.op == op {
				times += fmt.Sprintf("\n## %s\n%s", s.title(), s.markdown())
			}
		}
		if times == "" {
			continue
		}
		stem := strings.TrimSuffix(file, filepath.Ext(file)) + "-" + op
		if err := replaceRun(stem+".md", fmt.Sprintf("# Times of %s\n\nOf [this run](%s). %s\n%s", op, filepath.Base(file), sheetKey, times)); err != nil {
			return err
		}
		fmt.Fprintf(&b, "\n### %s\n\n[All times, and the spread of the ratios](%s.md)\n", op, filepath.Base(stem))
		if drawn, err := x.plot(op, stem+".svg"); err != nil {
			return err
		} else if drawn {
			fmt.Fprintf(&b, "\n![%s: time by size](%s.svg)\n", op, filepath.Base(stem))
		}
		b.WriteString(x.overview(op).markdown())
	}
	return replaceRun(file, b.String())
}

// overview has the ratios of an operation: a line for each size and form, a column for each number of ranks and kind of link.
func (x *record) overview(op string) sheet {
	s := sheet{head: []string{"size"}}
	var labels []string
	cells := map[[2]string][]Ratio{}
	for _, r := range x.Ratios {
		if r.Op != op || r.Of == ofF32 {
			continue
		}
		at := [2]string{r.label(), fmt.Sprintf("%d ranks, %s", r.Ranks, r.Link)}
		labels, s.head, cells[at] = appendNew(labels, at[0]), appendNew(s.head, at[1]), append(cells[at], r)
	}
	for _, label := range labels {
		line := []string{label}
		for _, column := range s.head[1:] {
			line = append(line, cell(cells[[2]string{label, column}]))
		}
		s.lines = append(s.lines, line)
	}
	return s
}

func appendNew[T comparable](all []T, x T) []T {
	if slices.Contains(all, x) {
		return all
	}
	return append(all, x)
}

func cell(rs []Ratio) string {
	names := map[string]string{teamGo: "Go", peerC: "C", peerAlloc: "Alloc", peerNoCRC: "no CRC"}
	slices.SortStableFunc(rs, func(a, b Ratio) int { return slices.Index(ours, a.Who) - slices.Index(ours, b.Who) })
	var bars []string
	got := map[string][]string{}
	for _, r := range rs {
		text := fmt.Sprintf("%s %.2f", names[r.Who], r.P50)
		if !r.Met {
			if r.P50 <= r.Most {
				text += fmt.Sprintf(" (mean %.2f)", r.Mean)
			}
			text = "**" + text + "**"
		}
		bars, got[r.asked()] = appendNew(bars, r.asked()), append(got[r.asked()], text)
	}
	for i, asked := range bars {
		bars[i] = "≤ " + asked + ": " + strings.Join(got[asked], ", ")
	}
	return strings.Join(bars, "<br>")
}

func (s sheet) markdown() string {
	if len(s.lines) == 0 {
		return ""
	}
	text := fmt.Sprintf("\n| %s |\n|%s\n", strings.Join(s.head, " | "), strings.Repeat("---|", len(s.head)))
	for _, l := range s.lines {
		text += "| " + strings.Join(l, " | ") + " |\n"
	}
	return text
}

// replaceRun puts text between the marks of a page, which gets them at its end if it has none. All else stays.
func replaceRun(file, text string) error {
	old, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	before, rest, begins := strings.Cut(string(old), beginRun)
	_, after, ends := strings.Cut(rest, endRun)
	switch {
	case !begins:
		after = "\n"
	case !ends:
		return fmt.Errorf("%s has %s without %s: put that where the tables end", file, beginRun, endRun)
	}
	return os.WriteFile(file, []byte(before+beginRun+"\n"+text+"\n"+endRun+after), 0o644)
}
