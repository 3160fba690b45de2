package main

import (
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/compute/vec"
	"github.com/serry-project/serry/internal/transport/costs"
	"github.com/serry-project/serry/internal/transport/rails"
)

// planFlags holds the flags of serry plan.
type planFlags struct {
	ranks, hosts                 int
	ops, bytes                   []string
	dtype, plan                  string
	gbit                         float64
	latency                      time.Duration
	anyOrder, all, measure, json bool
}

// planned is one row in the output of serry plan: the algorithm chosen for an operation and a size.
type planned struct {
	Op    string `json:"op"`
	Bytes int    `json:"bytes"`
	plan.Choice
}

func planCommand() *cobra.Command {
	var q planFlags
	var list bool
	cmd := &cobra.Command{
		Use:   "plan",
		Short: "Show which algorithm an operation would use, and why",
		Long: `Show which algorithm an operation on the world group would use if every host were like this one, and why. The choice
uses the costs that serry measures and caches when a rank joins. Times are estimates from the cost model, with the size
rounded up to a power of two; use them only to compare algorithms.

SERRY_PLAN=name forces an algorithm for every operation that it supports. SERRY_ANY_ORDER=on also allows algorithms that
do not sum in the fixed tree order.`,
		Example: `  serry plan --ranks 64 --hosts 8 --gbit 25 --dtype bf16
  serry plan --ranks 16 --hosts 16 --ops all_reduce --bytes 1MiB --all
  serry plan --list`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if list {
				return listAlgorithms(cmd.OutOrStdout(), q.json)
			}
			if links, _ := knob.Links.Get(); (links == "tcp" || links == "rdma") && !cmd.Flags().Changed("hosts") {
				q.hosts = q.ranks
			}
			return q.answer(cmd.OutOrStdout())
		},
	}
	forced, _ := knob.Plan.Get()
	anyOrder, _ := knob.AnyOrder.Get()
	f := cmd.Flags()
	f.IntVar(&q.ranks, "ranks", 4, "number of ranks")
	f.IntVar(&q.hosts, "hosts", 1, "number of hosts, each with consecutive ranks; with SERRY_LINKS=tcp or rdma the default is one per rank")
	f.StringSliceVar(&q.ops, "ops", []string{"all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all", "barrier"}, "comma-separated operations; reduce, gather and scatter are also accepted")
	f.StringSliceVar(&q.bytes, "bytes", []string{"8", "64KiB", "16MiB"}, "comma-separated message sizes, counting the parts of all ranks")
	f.StringVar(&q.dtype, "dtype", "f32", "element type of reductions")
	f.Float64Var(&q.gbit, "gbit", 0, "speed of a host's interface in Gbit/s (0: no limit, as on loopback)")
	f.DurationVar(&q.latency, "latency", 0, "latency between hosts; a real run measures it to the rendezvous (default: loopback latency)")
	f.StringVar(&q.plan, "plan", forced, "force this algorithm")
	f.BoolVar(&q.anyOrder, "any-order", anyOrder, "allow other orders of summation")
	f.BoolVar(&q.all, "all", false, "also show the algorithms that were not chosen")
	f.BoolVar(&q.measure, "measure", false, "measure the costs again and update the cache")
	f.BoolVar(&list, "list", false, "list the algorithms and exit")
	f.BoolVar(&q.json, "json", false, "print JSON")
	return cmd
}

func usagef(f string, a ...any) error { return &exitCode{exitUsage, fmt.Errorf(f, a...)} }

func parseSizes(texts []string) (sizes []int, err error) {
	for _, s := range texts {
		n, ok := bytesize.Parse(s)
		if !ok || n < 0 || n > 1<<30 {
			return nil, usagef("--bytes %s: want sizes such as 8 or 64KiB, up to 1GiB", s)
		}
		sizes = append(sizes, int(n))
	}
	if len(sizes) == 0 {
		return nil, usagef("--bytes: want at least one size")
	}
	return sizes, nil
}

// named returns the element of all whose String is name, or a usage error for the flag.
func named[T fmt.Stringer](flag, name string, all []T) (x T, err error) {
	if i := slices.IndexFunc(all, func(x T) bool { return x.String() == name }); i >= 0 {
		return all[i], nil
	}
	return x, usagef("%s %s: want one of %v", flag, name, all)
}

func (q *planFlags) requests() (rs []plan.Request, err error) {
	sizes, err := parseSizes(q.bytes)
	if err != nil {
		return nil, err
	}
	summable := slices.DeleteFunc(slices.Clone(dtype.All()), func(dt dtype.DType) bool { return dtype.Reducible(dt, dtype.Sum) != nil })
	dt, err := named("--dtype", q.dtype, summable)
	if err != nil {
		return nil, err
	}
	retain, _ := knob.RetainBytes.Get()
	for _, name := range q.ops {
		op, err := named("--ops", name, plan.Algorithms()[0].Ops)
		if err != nil {
			return nil, err
		}
		sizes := sizes
		if op == ops.Barrier || op == ops.AllToAll { // their choice of algorithm does not depend on the size
			sizes = []int{0}
		}
		for _, n := range sizes {
			rs = append(rs, collectives.Kind(op).Request(n, vec.PartialSize(dt, dtype.Sum)/dt.Size(), int(retain)))
		}
	}
	return rs, nil
}

func (q *planFlags) answer(out io.Writer) error {
	o := plan.Options{AnyOrder: q.anyOrder, SlotBytes: worldSlot}
	switch err := o.Force.UnmarshalText([]byte(q.plan)); {
	case err != nil:
		return usagef("--plan: %w", err)
	case o.Force.Reorders() && !o.AnyOrder:
		return usagef("--plan %v changes the order of summation: add --any-order to allow that", o.Force)
	case q.ranks < 1 || q.ranks > slots.Max:
		return usagef("--ranks %d: want 1 to %d", q.ranks, slots.Max)
	case q.hosts < 1 || q.hosts > q.ranks:
		return usagef("--hosts %d: want 1 to %d, the number of ranks", q.hosts, q.ranks)
	case q.latency < 0:
		return usagef("--latency %v: want 0 or more", q.latency)
	case q.gbit != 0 && !(q.gbit >= 0.001):
		return usagef("--gbit %v: want 0, or 0.001 and more", q.gbit)
	}
	requests, err := q.requests()
	if err != nil {
		return err
	}
	measured, source := costs.Host()
	if q.measure {
		if measured, err = costs.Measure(); err != nil {
			return err
		}
		source = "measured now"
	}
	measured.Latency = max(measured.Latency, float64(q.latency))
	if q.gbit > 0 {
		measured.Wire = 8 / q.gbit
	}
	rdma, err := q.rdmaCosts()
	if err != nil {
		return err
	}
	members, cores := make([]plan.Member, q.ranks), host.Cores()
	for r := range members {
		members[r] = plan.Member{Rank: r, Host: uint64(r * q.hosts / q.ranks), Cores: cores, Costs: measured, RDMA: rdma}
	}
	planner := plan.New(members, o)
	var rows []planned
	for _, r := range requests {
		rows = append(rows, planned{r.Op.String(), r.Bytes, planner.Explain(r)})
	}
	if q.json {
		return printJSON(out, map[string]any{"ranks": q.ranks, "hosts": q.hosts, "costs": measured, "rdma": rdma, "rows": rows})
	}
	printCosts(out, measured, source)
	if rdma != (plan.RDMACosts{}) {
		fmt.Fprintf(out, "Large messages use RDMA: %.0f ns to register memory, %.3f ns to pin a byte, %.3f ns per byte on the wire.\n\n", rdma.Register, rdma.Pin, rdma.Wire)
	}
	return q.print(out, rows)
}

// rdmaCosts measures this host's RDMA ports, if ranks would use them.
func (q *planFlags) rdmaCosts() (plan.RDMACosts, error) {
	if q.hosts == 1 {
		return plan.RDMACosts{}, nil
	}
	links, _ := knob.Links.Get()
	set, err := rails.Open(links, "", slog.New(slog.DiscardHandler))
	if set == nil {
		return plan.RDMACosts{}, err
	}
	defer set.Close()
	c, err := set.Measure()
	return plan.RDMACosts(c), err
}

func (q *planFlags) print(out io.Writer, rows []planned) error {
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "op\tbytes\tplan\tmicroseconds\twhy")
	took := func(c plan.Candidate) string {
		if c.Not != "" {
			return "-"
		}
		return fmt.Sprintf("%.1f", 1000*ms(c.Time))
	}
	for _, r := range rows {
		size := "-"
		if r.Bytes > 0 {
			size = bytesize.Exact(int64(r.Bytes))
		}
		fmt.Fprintf(t, "%s\t%s\t%v\t%s\t%s\n", r.Op, size, r.ID, took(r.Candidates[0]), r.Why)
		for i := 1; q.all && i < len(r.Candidates); i++ {
			fmt.Fprintf(t, "\t\t%v\t%s\t%s\n", r.Candidates[i].ID, took(r.Candidates[i]), r.Candidates[i].Not)
		}
	}
	return t.Flush()
}

func printCosts(out io.Writer, c plan.Costs, source string) {
	fmt.Fprintf(out, "costs in nanoseconds (%s)\n  within a host: core-to-core hop %.0f, context switch %.0f; per byte: copy %.3f, reduce %.3f\n", source, c.Hop, c.Switch, c.Copy, c.Reduce)
	fmt.Fprintf(out, "  over TCP: latency %.0f, per message %.0f; per byte: send %.3f, wire %.3f\n\n", c.Latency, c.Message, c.Byte, c.Wire)
}

func listAlgorithms(out io.Writer, asJSON bool) error {
	type line struct {
		plan.Algorithm
		Ops []string `json:"ops"`
	}
	var lines []line
	for _, a := range plan.Algorithms() {
		l := line{Algorithm: a}
		for _, op := range a.Ops {
			l.Ops = append(l.Ops, op.String())
		}
		lines = append(lines, l)
	}
	if asJSON {
		return printJSON(out, lines)
	}
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	for _, l := range lines {
		if l.Reorders {
			l.What += " (needs --any-order or SERRY_ANY_ORDER=on)"
		}
		fmt.Fprintf(t, "%v\t%s\n\tfor %s\n\t%s costs %s\n", l.ID, l.What, strings.Join(l.Ops, ", "), l.Ops[0], l.Cost)
	}
	fmt.Fprintf(t, "\n%s\n", plan.Legend)
	return t.Flush()
}
