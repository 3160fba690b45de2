package bench

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
)

// sheet is a table of text. Every benchmark prints its rows through one, on a terminal or as Markdown.
type sheet struct {
	head  []string
	lines [][]string
}

func newSheet(head ...string) *sheet { return &sheet{head: head} }

// add appends a line. The formatted text must have one tab-separated cell for each column.
func (s *sheet) add(format string, a ...any) {
	s.lines = append(s.lines, strings.Split(fmt.Sprintf(format, a...), "\t"))
}

// prune removes the columns that are empty in every line.
func (s *sheet) prune() {
	for i := len(s.head) - 1; i >= 0; i-- {
		if !slices.ContainsFunc(s.lines, func(l []string) bool { return l[i] != "" }) {
			s.head = slices.Delete(s.head, i, i+1)
			for j := range s.lines {
				s.lines[j] = slices.Delete(s.lines[j], i, i+1)
			}
		}
	}
}

func (s *sheet) print(w io.Writer) {
	if len(s.lines) == 0 {
		return
	}
	s.prune()
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, line := range append([][]string{s.head}, s.lines...) {
		fmt.Fprintln(t, "  "+strings.Join(line, "\t"))
	}
	_ = t.Flush()
}

func (s *sheet) markdown() string {
	if len(s.lines) == 0 {
		return ""
	}
	s.prune()
	text := fmt.Sprintf("\n| %s |\n|%s\n", strings.Join(s.head, " | "), strings.Repeat("---|", len(s.head)))
	for _, l := range s.lines {
		text += "| " + strings.Join(l, " | ") + " |\n"
	}
	return text
}

// optional formats a cell that is empty unless the value was measured.
func optional(measured bool, format string, a ...any) string {
	if !measured {
		return ""
	}
	return fmt.Sprintf(format, a...)
}
