package chaos

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"os"
	"runtime"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/progress"
)

// Millis summarizes a set of durations, in milliseconds.
type Millis struct {
	Count int     `json:"count"`
	P50   float64 `json:"p50"`
	P99   float64 `json:"p99"`
	Max   float64 `json:"max"`
}

// millis summarizes durations that are given in nanoseconds.
func millis(ns []int64) (m Millis) {
	if len(ns) == 0 {
		return m
	}
	ns = slices.Sorted(slices.Values(ns))
	at := func(q float64) float64 { return ms(ns[min(len(ns)-1, int(q*float64(len(ns))))]) }
	return Millis{len(ns), at(0.5), at(0.99), ms(ns[len(ns)-1])}
}

func ms(ns int64) float64 { return float64(ns/1000) / 1000 }

// Point counts the faults at one fault point, or of one other kind, with their recovery times.
type Point struct {
	Faults int    `json:"faults"`
	Resume Millis `json:"resume_ms"`
}

// Bar is a limit that a run must meet, and the measured value.
type Bar struct {
	What     string  `json:"what"`
	Asked    float64 `json:"asked"`
	Measured float64 `json:"measured"`
	Unit     string  `json:"unit,omitempty"`
	Least    bool    `json:"least,omitempty"` // Asked is a minimum, not a maximum
	OK       bool    `json:"ok"`
}

// Found is a violation.
type Found struct {
	Property string `json:"property"` // P1 to P11, or "" for another problem such as a crash
	Text     string `json:"text"`
	World    int    `json:"world"`          // the world's number in the run, from 1
	Seed     uint64 `json:"seed"`           // the seed of that world's program
	Kept     string `json:"kept,omitempty"` // the directory with its histories
}

// Machine describes the host of a run.
type Machine struct {
	System string `json:"system"`
	Kernel string `json:"kernel,omitempty"`
	Cores  int    `json:"cores"`
	Load   string `json:"load,omitempty"` // the load average at the start
}

// Result is the outcome of a run, as serry chaos prints it.
type Result struct {
	Name        string           `json:"name"`
	Command     string           `json:"command"`
	Seed        uint64           `json:"seed"`
	Ranks       int              `json:"ranks"`
	Links       string           `json:"links"`
	Hosts       int              `json:"hosts"`
	Machine     Machine          `json:"machine"`
	Faults      int              `json:"faults"`
	Violations  int              `json:"violations"`
	Hangs       int              `json:"hangs"`
	WrongBlames int              `json:"wrong_blames"`
	Resume      Millis           `json:"resume_ms"`
	ByPoint     map[string]Point `json:"by_point"`
	ByOperation map[string]int   `json:"by_operation,omitempty"` // kills for each combination of fault point and operation
	ByRank      map[string]int   `json:"by_rank"`
	Frames      int              `json:"frames"`         // frames that were delayed or refused besides the faults
	Operations  int              `json:"operations"`     // returns from operations that were checked
	Steps       int              `json:"steps_replayed"` // membership steps that were replayed from the logs of Machines processes
	Machines    int              `json:"machines_replayed"`
	Bars        []Bar            `json:"bars,omitempty"`
	Found       []Found          `json:"found,omitempty"`
	Notes       []string         `json:"notes,omitempty"`
	Skipped     string           `json:"skipped,omitempty"`     // why the run, or a part of it, was skipped
	Ended       string           `json:"ended_early,omitempty"` // why the run ended early
	Seconds     float64          `json:"seconds"`

	began  time.Time
	resume []int64
	points map[string]*point
}

// point collects the data of a Point during the run.
type point struct {
	faults int
	resume []int64
}

func newResult(name string, cfg *Config) *Result {
	r := &Result{Name: name, Command: cfg.Command, Seed: cfg.Seed, Ranks: cfg.Ranks, Links: cfg.Links, Hosts: cfg.Hosts,
		ByRank: map[string]int{}, ByOperation: map[string]int{}, began: time.Now(), points: map[string]*point{}}
	r.Machine = Machine{System: runtime.GOOS + "/" + runtime.GOARCH, Cores: runtime.NumCPU()}
	if b, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		r.Machine.Kernel = strings.TrimSpace(string(b))
	}
	if b, err := os.ReadFile("/proc/loadavg"); err == nil {
		f := strings.Fields(string(b))
		r.Machine.Load = strings.Join(f[:min(3, len(f))], " ")
	}
	return r
}

func (r *Result) note(format string, a ...any) { r.Notes = append(r.Notes, fmt.Sprintf(format, a...)) }

func (r *Result) atMost(what string, asked, measured float64, unit string) {
	r.Bars = append(r.Bars, Bar{What: what, Asked: asked, Measured: measured, Unit: unit, OK: measured <= asked})
}

func (r *Result) atLeast(what string, asked, measured float64, unit string) {
	r.Bars = append(r.Bars, Bar{What: what, Asked: asked, Measured: measured, Unit: unit, Least: true, OK: measured >= asked})
}

// fault counts a fault that hits the given ranks.
func (r *Result) fault(name string, ranks ...int) *point {
	p := r.points[name]
	if p == nil {
		p = &point{}
		r.points[name] = p
	}
	p.faults++
	r.Faults++
	for _, x := range ranks {
		r.ByRank[fmt.Sprint(x)]++
	}
	return p
}

// violate records a violation.
func (r *Result) violate(f Found) {
	r.Found = append(r.Found, f)
	r.Violations++
	switch f.Property {
	case "P5":
		r.Hangs++
	case "P6":
		r.WrongBlames++
	}
}

// take adds the report of one world.
func (r *Result) take(rep *Report, f Found) {
	for _, v := range rep.Violations {
		f.Property, f.Text = v.Property, v.Text
		r.violate(f)
	}
	for _, n := range rep.Count {
		r.Operations += n
	}
	r.Steps += rep.Steps
	r.Machines += rep.Machines
	for _, p := range rep.Problems {
		if !slices.ContainsFunc(rep.Violations, func(v history.Violation) bool { return v.String() == p }) {
			f.Property, f.Text = "", p
			r.violate(f)
		}
	}
}

// end computes the summary fields.
func (r *Result) end() {
	r.Resume = millis(r.resume)
	r.ByPoint = map[string]Point{}
	for name, p := range r.points {
		r.ByPoint[name] = Point{p.faults, millis(p.resume)}
	}
	r.Seconds = float64(time.Since(r.began).Milliseconds()) / 1000
}

// Failed reports whether the run had a violation.
func (r *Result) Failed() bool { return r.Violations > 0 }

// Print writes the result as text.
func (r *Result) Print(w io.Writer) {
	count := progress.Count[int]
	fmt.Fprintf(w, "%s: seed %d, %s on %s, links %s; %s, load %s\n", r.Name, r.Seed, count(r.Ranks, "rank"), count(r.Hosts, "host"),
		r.Links, count(r.Machine.Cores, "core"), r.Machine.Load)
	if r.Skipped != "" {
		fmt.Fprintf(w, "  not run: %s\n", r.Skipped)
	}
	if r.Ended != "" {
		fmt.Fprintf(w, "  ended early: %s\n", r.Ended)
	}
	if len(r.ByPoint) > 0 {
		t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
		fmt.Fprintf(t, "  fault\tcount\trecovery: p50 ms\tp99\tmax\n")
		for _, name := range slices.Sorted(maps.Keys(r.ByPoint)) {
			p := r.ByPoint[name]
			if p.Resume.Count == 0 {
				fmt.Fprintf(t, "  %s\t%d\t-\t-\t-\n", name, p.Faults)
				continue
			}
			fmt.Fprintf(t, "  %s\t%d\t%.1f\t%.1f\t%.1f\n", name, p.Faults, p.Resume.P50, p.Resume.P99, p.Resume.Max)
		}
		if r.Resume.Count > 0 {
			fmt.Fprintf(t, "  all kills\t%d\t%.1f\t%.1f\t%.1f\n", r.Resume.Count, r.Resume.P50, r.Resume.P99, r.Resume.Max)
		}
		_ = t.Flush()
	}
	if n := len(r.ByOperation); n > 0 {
		least := slices.Min(slices.Collect(maps.Values(r.ByOperation)))
		fmt.Fprintf(w, "  %s of fault point and operation, each hit at least %s\n", count(n, "combination"), count(least, "time"))
	}
	if r.Frames > 0 {
		fmt.Fprintf(w, "  %s also delayed or refused\n", count(r.Frames, "frame"))
	}
	fmt.Fprintf(w, "  %s, %s checked, %s, %s, %s, %.1f s\n", count(r.Faults, "fault"), count(r.Operations, "operation"),
		count(r.Violations, "violation"), count(r.Hangs, "hang"), count(r.WrongBlames, "wrong blame"), r.Seconds)
	fmt.Fprintf(w, "  %s replayed from the event logs of %s\n", count(r.Steps, "membership step"), count(r.Machines, "process"))
	for _, n := range r.Notes {
		fmt.Fprintf(w, "  %s\n", n)
	}
	for _, b := range r.Bars {
		how, verdict := "at most", "ok"
		if b.Least {
			how = "at least"
		}
		if !b.OK {
			verdict = "missed"
		}
		fmt.Fprintf(w, "  %s: %s (expected %s %g): %s\n", b.What, strings.TrimSpace(fmt.Sprintf("%g %s", b.Measured, b.Unit)), how, b.Asked, verdict)
	}
	slices.SortStableFunc(r.Found, func(a, b Found) int { return cmp.Compare(a.World, b.World) })
	for i, f := range r.Found {
		if i == 20 {
			fmt.Fprintf(w, "  ... and %d more\n", len(r.Found)-i)
			break
		}
		fmt.Fprintf(w, "  VIOLATION %s: %s (world %d, program seed %d, saved in %s)\n", f.Property, f.Text, f.World, f.Seed, f.Kept)
	}
}
