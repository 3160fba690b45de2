package drill

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"unicode"

	"github.com/serry-project/serry/internal/proxy"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// plain keeps a server's text on its line, and from steering the terminal.
func plain(text string) string { return strings.Join(strings.FieldsFunc(text, unicode.IsControl), " ") }

// Print writes the report for a person.
func (r Report) Print(out io.Writer) {
	line := func(format string, a ...any) { fmt.Fprintln(out, plain(fmt.Sprintf(format, a...))) }
	drilled, failed := map[string]bool{}, map[string]bool{}
	several := slices.ContainsFunc(r.Instances, func(other Result) bool { return other.Model != r.Instances[0].Model })
	for _, result := range r.Instances {
		name := result.Instance
		if several && result.Model != "" {
			name += " (" + result.Model + ")"
		}
		switch {
		case result.Skipped:
			line("skip  %s", name)
		case result.OK:
			drilled[result.Instance] = true
			line("ok    %s", name)
		default:
			drilled[result.Instance], failed[result.Instance] = true, true
			line("FAIL  %s: %s", name, result.Problem)
			line("      To do: %s.", result.Advice)
		}
		for _, s := range result.distinct() {
			form := map[bool]string{false: "stream", true: "whole"}[s.Whole]
			line("      %-20s  %-6s  %-6s  %s", s.Route, form, s.Kind, s.summary())
		}
		if result.Remark != "" {
			line("      Note: %s.", result.Remark)
		}
	}
	line("The streams of %d of %d instances are protected.", len(drilled)-len(failed), len(drilled))
	if r.Remark != "" {
		line("Note: %s.", r.Remark)
	}
}

// distinct returns one stream for each test: one that has failed, or else the first.
func (r Result) distinct() (streams []Stream) {
	for _, s := range r.Streams {
		i := slices.IndexFunc(streams, func(other Stream) bool { return other.Test == s.Test })
		if i < 0 {
			streams = append(streams, s)
		} else if s.Error != "" || s.Invalid != "" {
			streams[i] = s
		}
	}
	return streams
}

func (s Stream) summary() string {
	taken := fmt.Sprintf("continued on %s after %.2f s", s.To, s.Pause)
	switch {
	case s.Error != "":
		return "lost"
	case s.Whole && s.From == "" && !s.Rejected:
		return "not recorded"
	case !s.Cut:
		return "skipped: " + s.Unchecked
	case s.Invalid != "":
		return taken + ", and is not valid"
	case s.Unchecked != "":
		return taken + "; not checked: " + s.Unchecked
	case s.Kind != "text":
		return taken + ", and is valid"
	}
	return taken
}

// Sound reports whether there are instances to hold streams, and all that are not drained are ready and protected.
func Sound(rows []proxy.InstanceStatus) bool {
	roles := map[policy.Role]bool{}
	for _, row := range rows {
		if !row.Draining && (!row.Ready || row.Unprotected != "") {
			return false
		}
		roles[row.Role] = roles[row.Role] || row.Ready
	}
	return roles[policy.Plain] || roles[policy.Prefill] && roles[policy.Decode]
}

// PrintStatus writes a table of a proxy's instances.
func PrintStatus(out io.Writer, rows []proxy.InstanceStatus) error {
	table := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "INSTANCE\tROLE\tSTATE\tREQUESTS\tSTREAMS")
	for _, row := range rows {
		role, state, streams := string(row.Role), row.State, fmt.Sprintf("can go to %d of the others", row.Peers)
		if row.Draining {
			state += ", drained"
		}
		if row.Router {
			role, streams = "router", "go where the router sends them; serry drill checks that"
		}
		if row.Unprotected != "" {
			streams = "NOT PROTECTED: " + row.Unprotected
		} else if row.Role == policy.Prefill || row.Peers == 0 && row.Problem != "" {
			streams = cmp.Or(row.Problem, "-")
		}
		if row.FeaturesOff != nil {
			streams += "; features off: " + strings.Join(row.FeaturesOff, ", ")
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%d\t%s\n", plain(row.URL), plain(role), plain(state), row.Requests, plain(streams))
	}
	if len(rows) == 0 {
		fmt.Fprintln(table, "The proxy has found no instance. Its log says why.")
	}
	return table.Flush()
}
