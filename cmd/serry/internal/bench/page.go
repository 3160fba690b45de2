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

// report writes the result into a Markdown page. It goes through the result's JSON, so that `serry bench report` gives the same page later.
func (r *Result) report(file string) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	x, err := readRecord(text)
	if err != nil {
		return err
	}
	return x.report(file, false)
}

// report writes the tables of ratios into a Markdown page. Unless summary is set, it also writes a page with all times and
// a plot for each operation next to it.
func (x *record) report(file string, summary bool) error {
	var b strings.Builder
	fmt.Fprintf(&b, "Measured on %s, using %d cores, in %d rounds. Other programs used %.0f%% of the CPU time", x.Machine, x.Cores, x.Args.Turns.Rounds, 100*x.Others)
	if x.Others > 0.1 {
		b.WriteString(", which distorts these times: repeat the run on a quiet machine")
	}
	fmt.Fprintf(&b, ". After the timed calls, a rank was killed in %d serry groups that then continued.\n", x.Survived)
	for _, v := range x.Violations {
		fmt.Fprintf(&b, "\n- VIOLATION: %s\n", v)
	}
	for _, note := range x.Notes {
		fmt.Fprintf(&b, "\n- %s\n", note)
	}
	stem := strings.TrimSuffix(file, filepath.Ext(file))
	if drawn, err := x.plotRatios(stem + "-ratios.svg"); err != nil {
		return err
	} else if drawn {
		fmt.Fprintf(&b, "\n![serry's time relative to the fastest MPI, by size](%s-ratios.svg)\n", filepath.Base(stem))
	}
	for _, m := range []matchup{againstMPI, againstGloo} {
		if table := x.overview(m).markdown(); table != "" {
			fmt.Fprintf(&b, "\n### %s\n\n%s\n%s", m.title, m.caption, table)
		}
	}
	if !summary {
		if err := x.details(&b, file, stem); err != nil {
			return err
		}
	}
	return replaceRun(file, b.String())
}

// details writes the page and the plot of each operation, and links to them from b.
func (x *record) details(b *strings.Builder, file, stem string) error {
	for _, line := range bf16Ratios(x.Ratios) {
		fmt.Fprintf(b, "\n- %s\n", line)
	}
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
		stem := stem + "-" + op
		if err := replaceRun(stem+".md", fmt.Sprintf("# Times of %s\n\nFrom [this run](%s). %s\n%s", op, filepath.Base(file), sheetKey, times)); err != nil {
			return err
		}
		fmt.Fprintf(b, "\n### %s\n\n[All times and ratios](%s.md)\n", op, filepath.Base(stem))
		if drawn, err := x.plot(op, stem+".svg"); err != nil {
			return err
		} else if drawn {
			fmt.Fprintf(b, "\n![%s: time by size](%s.svg)\n", op, filepath.Base(stem))
		}
	}
	return nil
}

func appendNew[T comparable](all []T, x T) []T {
	if slices.Contains(all, x) {
		return all
	}
	return append(all, x)
}

// replaceRun replaces the text between the markers beginRun and endRun in a page, and keeps the rest. If the page has no markers, it
// appends them.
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
		return fmt.Errorf("%s has %s without %s: add that marker after the tables", file, beginRun, endRun)
	}
	return os.WriteFile(file, []byte(before+beginRun+"\n"+text+"\n"+endRun+after), 0o644)
}
