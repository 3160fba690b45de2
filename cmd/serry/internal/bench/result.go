package bench

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/hardware/cgroup"
)

// Row is one line of a result, and summarizes a distribution of times. Durations are nanoseconds in JSON.
type Row struct {
	Name  string        `json:"name"`
	Count int64         `json:"count"`
	Min   time.Duration `json:"min_ns"`
	P50   time.Duration `json:"p50_ns"`
	P99   time.Duration `json:"p99_ns"`
	Mean  time.Duration `json:"mean_ns"`
	Max   time.Duration `json:"max_ns"`
}

// Figure is a single time that sums up a measurement. `serry bench all` lists them at its end.
type Figure struct {
	What     string        `json:"what"`
	Measured time.Duration `json:"measured_ns"`
}

// Result is the outcome of one benchmark.
type Result struct {
	Name       string                   `json:"name"`
	Args       any                      `json:"args"`
	Load       string                   `json:"load"`   // the host's load averages when it began
	Others     float64                  `json:"others"` // the fraction of the host's CPU time that other programs used meanwhile
	Cores      int                      `json:"cores"`
	Machine    string                   `json:"machine,omitempty"`
	Congestion string                   `json:"congestion_control,omitempty"` // the congestion control of all libraries on loopback
	Costs      plan.Costs               `json:"costs,omitzero"`
	Rows       []Row                    `json:"rows"`
	Notes      []string                 `json:"notes,omitempty"`
	Figures    []Figure                 `json:"bars,omitempty"`
	Ratios     []Ratio                  `json:"ratios,omitempty"`
	Transfers  []TransferRow            `json:"transfers,omitempty"`
	Store      []StoreRow               `json:"store,omitempty"`
	Violations []string                 `json:"violations,omitempty"` // the violations of serry's guarantees
	Kills      []Kill                   `json:"kills,omitempty"`
	Survived   int                      `json:"survived,omitempty"` // the number of groups that continued after a kill
	Spent      map[string]time.Duration `json:"spent_ns,omitempty"` // the total time of each library's turns
	Skipped    string                   `json:"skipped,omitempty"`  // why it was not run
	rows       table                    // replaces Rows for a benchmark with its own kind of table
	about      string
	began      usage
}

// table is a benchmark's own kind of result table.
type table interface{ print(w io.Writer) }

// ErrViolations means that a benchmark has seen a violation of serry's guarantees. Result.Violations has the details.
var ErrViolations = errors.New("bench: a guarantee was violated")

func (r *Result) note(format string, a ...any) { r.Notes = append(r.Notes, fmt.Sprintf(format, a...)) }

func (r *Result) violate(format string, a ...any) {
	r.Violations = append(r.Violations, fmt.Sprintf(format, a...))
}

func (r *Result) figure(what string, measured time.Duration) {
	r.Figures = append(r.Figures, Figure{what, measured})
}

// MarshalJSON writes r.rows, if it is set, in place of Rows. It writes the figures under both of their released names, "bars" and "told".
func (r *Result) MarshalJSON() ([]byte, error) {
	type plain Result
	var rows any = r.Rows
	if r.rows != nil {
		rows = r.rows
	}
	return json.Marshal(struct {
		*plain
		Rows any      `json:"rows"`
		Told []Figure `json:"told,omitempty"`
	}{(*plain)(r), rows, r.Figures})
}

func newResult(name string, args any, about string, a ...any) *Result {
	return &Result{Name: name, Args: args, Load: load(), Cores: runtime.NumCPU(), about: fmt.Sprintf(about, a...), began: used()}
}

// noteThrottling adds a note if the cgroup's CPU quota has throttled the processes, because the times then reflect the quota.
func (r *Result) noteThrottling() {
	if n := cgroup.Host.Throttled() - r.began.throttled; n > 0 {
		r.note("the cgroup's CPU quota throttled the ranks %d times, so these times are too high", n)
	}
}

// usage is a snapshot of CPU time. all is the host's total including idle time, and busy excludes idle time. ours is the time of this
// process and its children that have exited.
type usage struct {
	all, busy, ours time.Duration
	throttled       int // how often the cgroup's CPU quota has throttled this process
}

// end computes r.Others. Call it after all processes of the benchmark have exited.
func (r *Result) end() {
	if u := used(); u.all > r.began.all {
		r.Others = max(0, float64(u.busy-r.began.busy-u.ours+r.began.ours)/float64(u.all-r.began.all))
	}
}

// load returns the host's load averages, or "" if they are not available.
func load() string {
	b, _ := os.ReadFile("/proc/loadavg")
	f := strings.Fields(string(b))
	if len(f) < 3 {
		return ""
	}
	return strings.Join(f[:3], " ")
}

// print writes the result as text.
func (r *Result) print(w io.Writer) {
	fmt.Fprintf(w, "%s: %s", r.Name, r.about)
	if r.Load != "" {
		fmt.Fprintf(w, " (%d cores, load %s, %.0f%% of CPU time used by other programs)", r.Cores, r.Load, 100*r.Others)
	}
	fmt.Fprintln(w)
	if r.Skipped != "" {
		fmt.Fprintf(w, "  not run: %s\n", r.Skipped)
		return
	}
	if r.rows != nil {
		r.rows.print(w)
	}
	t := newSheet("", "count", "p50", "p99", "mean", "max")
	for _, row := range r.Rows {
		t.add("%s\t%d\t%s\t%s\t%s\t%s", row.Name, row.Count, short(row.P50), short(row.P99), short(row.Mean), short(row.Max))
	}
	t.print(w)
	for _, n := range r.Notes {
		fmt.Fprintf(w, "  %s\n", n)
	}
	for _, f := range r.Figures {
		fmt.Fprintf(w, "  %s: %s\n", f.What, short(f.Measured))
	}
	for i, v := range r.Violations {
		if i == 20 {
			fmt.Fprintf(w, "  ... and %d more\n", len(r.Violations)-i)
			break
		}
		fmt.Fprintf(w, "  VIOLATION: %s\n", v)
	}
}

// printSummary lists the figures of several results.
func printSummary(w io.Writer, rs []*Result) {
	t, violations := newSheet("", "measured", "CPU used by other programs"), 0
	for _, r := range rs {
		if r.Skipped != "" {
			t.add("%s\tnot run\t", r.Name)
		}
		for _, f := range r.Figures {
			t.add("%s: %s\t%s\t%.0f%%", r.Name, f.What, short(f.Measured), 100*r.Others)
		}
		violations += len(r.Violations)
	}
	t.add("violations\t%d\t", violations)
	t.print(w)
}
