//go:build ignore

// Reliability writes the results of the reliability tests into docs/design/reliability.md, between the markers <!-- NAME --> and
// <!-- end -->:
//
//	go run scripts/reliability.go DIR
//
// DIR holds the output of make reliability: sim*.json (serry sim), scenarios.json (serry chaos --scenario all), drawn-*.json
// (serry chaos), and the logs of the state exploration and mutation tests (*.log). If an input is missing, the program says so,
// and leaves that part of the page unchanged.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

const page = "docs/design/reliability.md"

// batch holds the fields that this program uses from the JSON output of serry sim.
type batch struct {
	Command, Error string
	Schedules      int
	Violations     int
	Ends           int `json:"distinct_end_states"`
	Views          int64
	Operations     int64
}

// run holds the fields that this program uses from the JSON output of one run of serry chaos.
type run struct {
	Name, Skipped             string
	Ranks, Hosts              int
	Links                     string
	Faults, Violations, Hangs int
	WrongBlames               int `json:"wrong_blames"`
	Operations                int
	Resume                    struct{ Max float64 } `json:"resume_ms"`
	Bars                      []bar
}

// bar is one measurement of a run, and whether it has met its limit.
type bar struct {
	What, Unit string
	Measured   float64
	OK         bool
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: go run scripts/reliability.go DIR")
		os.Exit(2)
	}
	if err := write(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "reliability:", err)
		os.Exit(1)
	}
}

func write(dir string) error {
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	var missing []error
	for _, p := range []struct {
		mark string
		make func(dir string) (string, error)
	}{
		{"simulation", simulation}, {"scenarios", scenarios}, {"drawn", drawn},
		{"states", explored},
		{"mutations", logged("mutations.log", "mutation", "violated property", regexp.MustCompile(`\bP\d+\b`))},
	} {
		table, err := p.make(dir)
		if errors.Is(err, fs.ErrNotExist) {
			missing = append(missing, err)
			continue
		} else if err != nil {
			return err
		}
		if text, err = between(text, p.mark, table); err != nil {
			return err
		}
	}
	if err := os.WriteFile(page, text, 0o644); err != nil {
		return err
	}
	for _, err := range missing {
		fmt.Fprintln(os.Stderr, "reliability: table not updated:", err)
	}
	return nil
}

// between replaces the text between a marker and the next <!-- end --> with table.
func between(text []byte, mark, table string) ([]byte, error) {
	begin := []byte("<!-- " + mark + " -->\n")
	_, after, ok := bytes.Cut(text, begin)
	at := bytes.Index(after, []byte("<!-- end -->"))
	if !ok || at < 0 {
		return nil, fmt.Errorf("%s lacks the marker %q or its <!-- end -->", page, strings.TrimSpace(string(begin)))
	}
	head := text[:len(text)-len(after)]
	return slices.Concat(head, []byte(table), []byte("\n"), after[at:]), nil // a blank line ends a table
}

func read(dir, name string, into any) error {
	b, err := os.ReadFile(filepath.Join(dir, name))
	if err != nil {
		return err
	}
	if err := json.Unmarshal(b, into); err != nil {
		return fmt.Errorf("%s: %w", filepath.Join(dir, name), err)
	}
	return nil
}

func simulation(dir string) (string, error) {
	files, err := matching(dir, "sim*.json")
	var w strings.Builder
	fmt.Fprintf(&w, "| command | schedules | violations | distinct end states | operations | views |\n|---|--:|--:|--:|--:|--:|\n")
	for _, f := range files {
		var b batch
		if err := read(dir, filepath.Base(f), &b); err != nil {
			return "", err
		}
		fmt.Fprintf(&w, "| `%s` | %s | %d | %s | %s | %s |\n", plumbing.ReplaceAllString(b.Command, ""), thousands(int64(b.Schedules)),
			b.Violations, thousands(int64(b.Ends)), thousands(b.Operations), thousands(b.Views))
	}
	return w.String(), err
}

// plumbing matches the flags that do not change a result.
var plumbing = regexp.MustCompile(` --(json|threads) \S+`)

// matching returns the files of a pattern, or fs.ErrNotExist if there are none.
func matching(dir, pattern string) ([]string, error) {
	files, err := filepath.Glob(filepath.Join(dir, pattern))
	if err == nil && len(files) == 0 {
		err = &fs.PathError{Op: "glob", Path: filepath.Join(dir, pattern), Err: fs.ErrNotExist}
	}
	return files, err
}

// recoveries selects the scenarios' measurements that the page shows, and describes them.
var recoveries = []struct{ scenario, measurement, label string }{
	{"coordinator", "longest time from the death to the new epoch", "a rank dies while the coordinator is stopped, until the new view"},
	{"cut", "longest time from the partition to the majority's next operation", "one of 3 hosts is cut off, until the others' next operation"},
	{"halves", "with a witness: lower half lost: longest time until it continued", "one of 2 hosts is lost, until the other goes on with a witness"},
	{"halves", "lower half lost: longest time until the other half got ErrNoQuorum", "the same without a witness, until the other gives up"},
	{"outage", "all links down for 5 s: longest time from the repair to the next operation", "all links return after 5 s, until the next operation"},
	{"mtu", "longest time until the eviction", "a host drops large packets, until its eviction"},
}

func scenarios(dir string) (string, error) {
	var rs []run
	if err := read(dir, "scenarios.json", &rs); err != nil {
		return "", err
	}
	var w strings.Builder
	fmt.Fprintf(&w, "| fault | longest time |\n|---|--:|\n")
	faults, operations, broken := 0, 0, 0
	for _, r := range rs {
		if r.Skipped != "" {
			return "", fmt.Errorf("the scenario %s did not run: %s", r.Name, r.Skipped)
		}
		faults, operations = faults+r.Faults, operations+r.Operations
		broken += r.Violations + r.Hangs + r.WrongBlames
		for _, b := range r.Bars {
			if !b.OK {
				return "", fmt.Errorf("the scenario %s has failed: %s", r.Name, b.What)
			}
			for _, x := range recoveries {
				if x.scenario == r.Name && x.measurement == b.What {
					fmt.Fprintf(&w, "| %s | %s %s |\n", x.label, thousands(int64(math.Round(b.Measured))), b.Unit)
				}
			}
		}
	}
	fmt.Fprintf(&w, "\nIn total, %s faults were injected and %s operations checked. Violations, hangs and wrongly blamed ranks: %d.\n",
		thousands(int64(faults)), thousands(int64(operations)), broken)
	return w.String(), nil
}

// explored sums up a table of explorations and their numbers of states.
func explored(dir string) (string, error) {
	table, err := logged("states.log", "exploration", "states", regexp.MustCompile(`^\d+`))(dir)
	rows := regexp.MustCompile(`(?m)^\| (.*) \| (\d+) \|$`).FindAllStringSubmatch(table, -1)
	var total, most int64
	largest := ""
	for _, row := range rows {
		n, _ := strconv.ParseInt(row[2], 10, 64)
		total += n
		if n > most {
			most, largest = n, row[1]
		}
	}
	return fmt.Sprintf("%d explorations visit %s states, without a violation. The largest has %s: %s.\n", len(rows), thousands(total), thousands(most), largest), err
}

func drawn(dir string) (string, error) {
	files, err := matching(dir, "drawn-*.json")
	if err != nil {
		return "", err
	}
	var w strings.Builder
	fmt.Fprintf(&w, "| ranks | hosts | links | faults | operations checked | violations | hangs | wrong blames | longest recovery |\n|---|---|---|---|---|---|---|---|---|\n")
	for _, f := range files {
		var r run
		if err := read(dir, filepath.Base(f), &r); err != nil {
			return "", err
		}
		fmt.Fprintf(&w, "| %d | %d | %s | %d | %s | %d | %d | %d | %.1f ms |\n", r.Ranks, r.Hosts, r.Links, r.Faults, thousands(int64(r.Operations)),
			r.Violations, r.Hangs, r.WrongBlames, r.Resume.Max)
	}
	return w.String(), nil
}

var said = regexp.MustCompile(`^\s+\w+_test\.go:\d+: (.*)$`)

// logged returns a function that makes a table from the output of go test -v in the file name. The table has a row for each subtest, with
// the first match of result in its log. what and came are the column headings.
func logged(name, what, came string, result *regexp.Regexp) func(dir string) (string, error) {
	return func(dir string) (string, error) {
		text, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			return "", err
		}
		var w strings.Builder
		fmt.Fprintf(&w, "| %s | %s |\n|---|---|\n", what, came)
		test, rows := "", 0
		for line := range strings.Lines(string(text)) {
			line = strings.TrimRight(line, "\n")
			if strings.HasPrefix(line, "=== ") {
				_, test, _ = strings.Cut(line, "/")
			} else if m := said.FindStringSubmatch(line); m != nil && test != "" && result.MatchString(m[1]) {
				fmt.Fprintf(&w, "| %s | %s |\n", strings.ReplaceAll(test, "_", " "), result.FindString(m[1]))
				test = ""
				rows++
			} else if strings.HasPrefix(strings.TrimSpace(line), "--- FAIL") {
				return "", fmt.Errorf("%s: %s", filepath.Join(dir, name), strings.TrimSpace(line))
			}
		}
		if rows == 0 {
			return "", fmt.Errorf("%s: contains no test output", filepath.Join(dir, name))
		}
		return w.String(), nil
	}
}

// thousands formats 1234567 as 1,234,567.
func thousands(n int64) string {
	s := fmt.Sprint(n)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}
