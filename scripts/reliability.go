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
	Name, Command, Skipped    string
	Ranks, Hosts              int
	Links                     string
	Faults, Violations, Hangs int
	WrongBlames               int `json:"wrong_blames"`
	Operations                int
	Resume                    struct{ Max float64 } `json:"resume_ms"`
	Bars                      []bar
	Notes                     []string
	Machine                   struct{ System, Load string }
}

// bar is one measurement of a run, with its required limit Asked. That is a minimum if Least is set, and otherwise a maximum.
type bar struct {
	What, Unit      string
	Asked, Measured float64
	Least, OK       bool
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
		{"states", logged("states.log", "exploration", "states", regexp.MustCompile(`^\d+`))},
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

func scenarios(dir string) (string, error) {
	var rs []run
	if err := read(dir, "scenarios.json", &rs); err != nil {
		return "", err
	}
	var w strings.Builder
	faults, operations, broken := 0, 0, 0
	var commands []string
	for _, r := range rs {
		if c := "`" + r.Command + "`"; !slices.Contains(commands, c) {
			commands = append(commands, c)
		}
	}
	fmt.Fprintf(&w, "%s:\n\n", strings.Join(commands, ", "))
	fmt.Fprintf(&w, "| scenario | measurement | result |\n|---|---|---|\n")
	for _, r := range rs {
		if r.Skipped != "" {
			fmt.Fprintf(&w, "| %s | not run: %s | |\n", r.Name, r.Skipped)
			continue
		}
		name := r.Name
		faults, operations = faults+r.Faults, operations+r.Operations
		broken += r.Violations + r.Hangs + r.WrongBlames
		for _, b := range r.Bars {
			if b.OK && slices.Contains([]string{"violations", "hangs", "wrong blames"}, b.What) {
				continue // the total of these three is printed below the table
			}
			if b.OK && strings.HasPrefix(b.What, "time from the kill") {
				continue // the page has a separate section on recovery times
			}
			result := strings.TrimSpace(fmt.Sprintf("%g %s", math.Round(b.Measured*10)/10, b.Unit))
			if b.Least && b.Unit == "" && b.Measured <= b.Asked { // a count of the runs that behaved correctly
				result += fmt.Sprintf(" of %g", b.Asked)
			}
			fmt.Fprintf(&w, "| %s | %s | %s |\n", name, b.What, result)
			name = ""
		}
	}
	if len(rs) > 0 {
		fmt.Fprintf(&w, "\nIn total, %s faults were injected and %s operations checked. Violations, hangs and wrongly blamed ranks: %d.\n", thousands(int64(faults)), thousands(int64(operations)), broken)
		fmt.Fprintf(&w, "Measured on %s, with load averages of %s at the start.\n", rs[0].Machine.System, rs[0].Machine.Load)
	}
	return w.String(), nil
}

func drawn(dir string) (string, error) {
	files, err := matching(dir, "drawn-*.json")
	if err != nil {
		return "", err
	}
	var w strings.Builder
	fmt.Fprintf(&w, "| ranks | hosts | links | faults | operations checked | violations | hangs | wrong blames | longest recovery |\n---|---|---|---|---|---|---|---|---|\n")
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
