package status

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// Print writes the snapshot as text: a line for each rank, and then the verdict.
func (w *World) Print(out io.Writer) error {
	fmt.Fprintf(out, "world %.8s, epoch %d, active ranks %s of %d", w.ID, w.Epoch, slots.List(w.Active), w.Size)
	if w.Change != "" {
		fmt.Fprintf(out, " (%s)", w.Change)
	}
	fmt.Fprintln(out)
	var table strings.Builder
	t := tabwriter.NewWriter(&table, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "rank\tpid\tat\tstate\tgroup\tentered\tcompleted\toperation\tbytes\twaits for\tsince")
	for i := range w.Ranks {
		r := &w.Ranks[i]
		state := string(r.State)
		if r.Lost {
			state = "lost"
		}
		fmt.Fprintf(t, "%d\t%s\t%s\t%s\t", r.Rank, known(r.PID != 0, strconv.Itoa(r.PID)), r.Address, state)
		if g, x := r.main(); g != nil {
			what, who, since := g.Operation, "", ""
			if what == "" && g.Entered == 0 {
				what = "none yet"
			}
			if x != nil {
				who, since = slots.List(x.For), brief(x.Seconds)
				if waitfor.IsMessage(x.Seq) {
					what = x.What
				}
			} else if r.Boundary != 0 {
				who = fmt.Sprintf("a newcomer, in Boundary %d", r.Boundary)
			}
			fmt.Fprintf(t, "%v\t%d\t%d\t%s\t%d\t%s\t%s\n", g.ID, g.Entered, g.Completed, known(what != "", what), g.Bytes, who, since)
		} else {
			fmt.Fprintln(t, strings.Repeat("\t", 6)) // empty cells, which keep the columns of later lines aligned
		}
	}
	if err := t.Flush(); err != nil {
		return err
	}
	lines := strings.Split(strings.TrimSuffix(table.String(), "\n"), "\n")
	group := strings.Index(lines[0], "group")
	for i := range w.Ranks {
		if g, _ := w.Ranks[i].main(); g == nil {
			lines[i+1] = lines[i+1][:group] + w.Ranks[i].Why
		}
	}
	for _, line := range append(lines, w.linkLines()...) {
		fmt.Fprintln(out, strings.TrimRight(line, " "))
	}
	verdict := append([]string{w.Sentence}, w.Advice...)
	for _, s := range w.Slowdowns {
		verdict = append(verdict, s.Sentence)
	}
	for _, s := range w.Stragglers {
		if !slices.ContainsFunc(w.Slowdowns, func(x Slowdown) bool { return x.explains(s.Rank) }) {
			verdict = append(verdict, s.String())
		}
	}
	_, err := fmt.Fprintln(out, strings.Join(verdict, "\n"))
	return err
}

func known(ok bool, s string) string {
	if ok {
		return s
	}
	return "?"
}

func brief(seconds float64) string {
	d := time.Duration(seconds * float64(time.Second))
	if d < time.Second {
		return d.Round(time.Millisecond).String()
	}
	return d.Round(100 * time.Millisecond).String()
}

// main returns the group to show in a rank's line, and the rank's wait in it. That is the group with the longest wait, or else the world.
// If the world has had no operation, the group with the most operations takes its place.
func (r *Rank) main() (*Group, *Wait) {
	if len(r.Groups) == 0 {
		return nil, nil
	}
	g, w := &r.Groups[0], (*Wait)(nil)
	worldUnused := g.Entered == 0
	for i := range r.Groups {
		if worldUnused && w == nil && r.Groups[i].Entered > g.Entered {
			g = &r.Groups[i]
		}
		for j := range r.Groups[i].Waits {
			if x := &r.Groups[i].Waits[j]; w == nil || x.Seconds > w.Seconds {
				g, w = &r.Groups[i], x
			}
		}
	}
	return g, w
}
