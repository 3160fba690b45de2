package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/testing/harness"
)

// TransferConfig holds the flags of serry bench transfer.
type TransferConfig struct {
	Parts    []string
	Bytes    int64 // the size of the large transfer
	Rounds   int
	Turn     time.Duration
	Rate     string   // the speed of each network path
	Python   string   // a Python with serry-mooncake
	Mooncake string   // a Python with Mooncake's own engine
	Devices  []string // the RDMA devices of the initiator and the target in the part "rdma"
}

var transferParts = []string{"host", "tcp", "batch", "paths", "rdma"}

// TransferDefaults returns the default flags.
func TransferDefaults() TransferConfig {
	return TransferConfig{Parts: transferParts, Bytes: 64 << 20, Rounds: 5, Turn: 150 * time.Millisecond, Rate: "1gbit",
		Python: "build/venv/bin/python", Mooncake: "build/mooncake/bin/python"}
}

func (c *command) transfer() *cobra.Command {
	cfg := TransferDefaults()
	cmd := c.sub("transfer", "Compare the transfer engine with memcpy and with Mooncake's", `Time the transfer engine between two processes, called from Go and through mooncake.engine. The contestants take turns in
each round, and the bytes of every turn are checked. A ratio is the median of the rounds' ratios of median times.

  host   a large write and read within a host, beside memcpy: in the user's memory, and in the engine's.
  tcp    the same over TCP on loopback, one write of 4 KiB, and 256 writes of 64 KiB, beside Mooncake.
  batch  time and peak memory of 100,000 entries beside 10,000, each in new processes.
  paths  one and two rate-limited network paths, and a cut of one of the two. It needs root.
  rdma   reads of 1 MiB over RDMA, 16 at a time, beside ib_read_bw, whose server listens on all interfaces for a moment.

"make bench-transfer" installs both Python environments. What is missing is reported and skipped. --profile applies to the
Go processes that ran last.`,
		func(ctx context.Context) ([]*Result, error) { return single(Transfer(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.StringSliceVar(&cfg.Parts, "parts", cfg.Parts, "comma-separated parts to run")
	f.Var((*size)(&cfg.Bytes), "bytes", "size of the large transfer")
	f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of times to run each case")
	f.DurationVar(&cfg.Turn, "turn", cfg.Turn, "duration of each run of a case (at least 3 batches)")
	f.StringVar(&cfg.Rate, "rate", cfg.Rate, "speed of each network path")
	f.StringSliceVar(&cfg.Devices, "devices", nil, "RDMA devices of the initiator and the target (default: the first usable port for both)")
	f.StringVar(&cfg.Python, "python", cfg.Python, "a Python with serry-mooncake")
	f.StringVar(&cfg.Mooncake, "mooncake", cfg.Mooncake, "a Python with Mooncake's own engine")
	return cmd
}

// TransferRow is one contestant's result for one kind of batch.
type TransferRow struct {
	Part string `json:"part"`
	batchShape
	Who    string        `json:"who"`
	P50    time.Duration `json:"p50_ns"`
	Memory int64         `json:"peak_memory_bytes,omitempty"` // the growth of both processes' peak memory
	Ratio  float64       `json:"ratio,omitempty"`
	Of     string        `json:"ratio_of,omitempty"` // what the ratio compares
}

// transferTable is the result table of Transfer.
type transferTable []TransferRow

func (rows transferTable) print(w io.Writer) {
	t := newSheet("", "", "", "p50", "GB/s", "")
	for _, r := range rows {
		t.add("%s\t%v\t%s\t%s\t%.3g\t%s", r.Part, r.batchShape, r.Who, short(r.P50), float64(r.Entries*r.Size)/float64(r.P50),
			optional(r.Of != "", "%.2fx %s", r.Ratio, r.Of))
	}
	t.print(w)
}

// transferRun is one run of serry bench transfer.
type transferRun struct {
	TransferConfig
	ctx    context.Context
	o      Options
	result *Result
	rows   transferTable
}

// Transfer runs the parts that cfg names.
func Transfer(ctx context.Context, o Options, cfg TransferConfig) (*Result, error) {
	var bad checks
	for _, p := range cfg.Parts {
		bad.that(slices.Contains(transferParts, p), "parts", p, "some of %s", strings.Join(transferParts, ", "))
	}
	bad.that(len(cfg.Parts) > 0, "parts", `""`, "some of %s", strings.Join(transferParts, ", "))
	bad.that(1 <= cfg.Bytes && cfg.Bytes <= 4<<30, "bytes", cfg.Bytes, "1 byte to 4 GiB")
	bad.that(len(cfg.Devices) <= 2, "devices", strings.Join(cfg.Devices, ","), "one device, or two")
	bad.number("rounds", cfg.Rounds, 1, 1000)
	bad.that(0 < cfg.Turn && cfg.Turn <= 2*time.Second, "turn", cfg.Turn, "a duration up to 2s")
	bad.that(bitsPerSecond(cfg.Rate) != 0, "rate", cfg.Rate, "a speed from 1mbit to 100gbit")
	if err := bad.err(); err != nil {
		return nil, err
	}
	t := &transferRun{TransferConfig: cfg, ctx: ctx, o: o, result: newResult("transfer", cfg, "2 processes, %d rounds", cfg.Rounds)}
	t.Python, t.Mooncake = t.usable("--python", cfg.Python), t.usable("--mooncake", cfg.Mooncake)
	for i, run := range []func() error{t.host, t.tcp, t.batch, t.paths, t.rdma} {
		if !slices.Contains(cfg.Parts, transferParts[i]) {
			continue
		}
		if o.Progress != nil {
			fmt.Fprintf(o.Progress, "transfer: measuring %s ...\n", transferParts[i])
		}
		if err := run(); err != nil {
			return nil, fmt.Errorf("bench: transfer, part %s: %w", transferParts[i], err)
		}
	}
	t.result.rows, t.result.Transfers = t.rows, t.rows
	t.result.noteThrottling()
	return t.result, nil
}

// usable returns python if it has mooncake.engine, and otherwise "".
func (t *transferRun) usable(flag, python string) string {
	ctx, cancel := context.WithTimeout(t.ctx, workerTimeout)
	defer cancel()
	if python != "" && exec.CommandContext(ctx, python, "-c", "import mooncake.engine").Run() != nil {
		t.result.note("skipped %s %s: it cannot import mooncake.engine (make bench-transfer installs it)", flag, python)
		return ""
	}
	return python
}

// ours returns serry's contestants on one transport.
func (t *transferRun) ours(links string) []engineKind {
	kinds := []engineKind{{name: "serry, Go", links: links}}
	if t.Python != "" {
		kinds = append(kinds, engineKind{name: "serry, Python", python: t.Python, links: links})
	}
	return kinds
}

// compare times the contestants in turns, and adds their rows. If the last one is named baseline, the others get a ratio to it.
func (t *transferRun) compare(part string, kinds []engineKind, baseline string, shapes ...batchShape) error {
	bytes := 0
	for _, c := range shapes {
		bytes = max(bytes, c.span())
	}
	pairs := make([]*enginePair, len(kinds))
	for i, kind := range kinds {
		p, err := startPair(t.ctx, t.o, kind, bytes, [2]placement{})
		if err != nil {
			return err
		}
		defer p.close()
		pairs[i] = p
	}
	for _, c := range shapes {
		medians := make([][]float64, len(pairs))
		for round := range t.Rounds {
			for turn := range pairs {
				i, s := (round+turn)%len(pairs), c
				if pairs[i].name == opMemcpy {
					s.Op = opMemcpy
				}
				times, err := pairs[i].turn(t.result, s, t.Turn, nil)
				if err != nil {
					return err
				}
				medians[i] = append(medians[i], medianTime(times))
			}
		}
		last := len(pairs) - 1
		for i, p := range pairs {
			row := TransferRow{Part: part, batchShape: c, Who: p.name, P50: time.Duration(median(slices.Clone(medians[i])))}
			if i != last && pairs[last].name == baseline {
				ratios := make([]float64, t.Rounds)
				for round := range ratios {
					ratios[round] = medians[last][round] / medians[i][round]
				}
				row.Ratio, row.Of = median(ratios), "the speed of "+baseline
			}
			t.rows = append(t.rows, row)
		}
	}
	return nil
}

func medianTime(times []time.Duration) float64 {
	return float64(slices.Sorted(slices.Values(times))[len(times)/2])
}

func (t *transferRun) large(op string) batchShape { return batchShape{op, 1, int(t.Bytes)} }

func (t *transferRun) host() error {
	kinds := t.ours("auto")
	for _, kind := range t.ours("auto") {
		kind.name, kind.allocated = kind.name+", engine's memory", true
		kinds = append(kinds, kind)
	}
	kinds = append(kinds, engineKind{name: opMemcpy, links: "auto"})
	return t.compare("host", kinds, opMemcpy, t.large("write"), t.large("read"))
}

func (t *transferRun) tcp() error {
	kinds := t.ours("tcp")
	if t.Mooncake != "" {
		defer t.o.useReno(t.ctx, t.result)()
		kinds = append(kinds, engineKind{name: "Mooncake", python: t.Mooncake, links: "tcp"})
	}
	return t.compare("tcp", kinds, "Mooncake", t.large("write"), t.large("read"),
		batchShape{"write", 1, 4 << 10}, batchShape{"write", 256, 64 << 10})
}

// batch measures the time and the memory of batches with many entries. The memory is the growth of the peak after the pair has moved the
// same bytes in one entry, and includes the caller's own list of entries.
func (t *transferRun) batch() error {
	const entryBytes = 256
	for _, kind := range append(t.ours("auto"), t.ours("tcp")...) {
		var rows [2]TransferRow
		for i, entries := range []int{10_000, 100_000} {
			s := batchShape{"write", entries, entryBytes}
			rows[i] = TransferRow{Part: "batch", batchShape: s, Who: kind.name + map[string]string{"auto": ", host", "tcp": ", TCP"}[kind.links]}
			p, err := startPair(t.ctx, t.o, kind, s.span(), [2]placement{})
			if err != nil {
				return err
			}
			_, err1 := p.turn(t.result, batchShape{"write", 1, s.span()}, 0, nil)
			before, err2 := p.peakMemory()
			times, err3 := p.turn(t.result, s, 2*t.Turn, nil)
			after, err4 := p.peakMemory()
			p.close()
			if err := errors.Join(err1, err2, err3, err4); err != nil {
				return err
			}
			rows[i].P50, rows[i].Memory = time.Duration(medianTime(times)), max(after-before, 4096)
		}
		small, big := &rows[0], &rows[1]
		memory := float64(big.Memory) / float64(small.Memory)
		big.Ratio = float64(big.P50) / float64(small.P50)
		big.Of = fmt.Sprintf("the time and %.1fx the memory (%.1f MB) of %d entries", memory, float64(big.Memory)/1e6, small.Entries)
		t.rows = append(t.rows, rows[:]...)
	}
	return nil
}

func (t *transferRun) paths() error {
	first, err := harness.NewNetwork(2)
	if err != nil {
		t.result.note("skipped the part paths: %v", err)
		return nil
	}
	defer first.Close()
	second, err := first.NewRail()
	if err != nil {
		return err
	}
	defer second.Close()
	rate := bitsPerSecond(t.Rate)
	if err := errors.Join(first.Limit(rate), second.Limit(rate)); err != nil {
		t.result.note("skipped the part paths: %v", err)
		return nil
	}
	s := batchShape{"write", 1, int(min(rate/8/4, 1<<30))} // takes a quarter of a second on one path
	var rows [2]TransferRow
	var places [2]placement
	var p *enginePair
	for i, rail := range []*harness.Network{first, second} {
		for side := range places {
			places[side] = placement{host: first.Hosts[side], listen: append(places[side].listen, rail.Hosts[side].IP)}
		}
		if p, err = startPair(t.ctx, t.o, engineKind{name: "serry, Go", links: "tcp"}, s.Size, places); err != nil {
			return err
		}
		defer p.close()
		times, err := p.turn(t.result, s, 2*time.Duration(t.Rounds)*t.Turn, nil)
		if err != nil {
			return err
		}
		rows[i] = TransferRow{Part: "paths", batchShape: s, Who: fmt.Sprintf("%d x %s", i+1, t.Rate), P50: time.Duration(medianTime(times))}
	}
	two := &rows[1]
	two.Ratio, two.Of = float64(rows[0].P50)/float64(two.P50), "the speed of one path"
	t.rows = append(t.rows, rows[:]...)

	// Shorter batches show more exactly when the speed is back.
	const before, after = 300 * time.Millisecond, 3 * time.Second
	s.Size /= 4
	var cut time.Duration
	times, err := p.turn(t.result, s, before+after, func() error {
		begun := time.Now()
		time.Sleep(before)
		cut = time.Since(begun)
		return second.Hosts[1].Cut(true)
	})
	if err == nil {
		t.result.figure("paths: time to 0.9 of one path's speed after a cut", recovery(times, cut, rows[0].P50/4*10/9))
	}
	return err
}

// recovery returns the time from the cut until full speed, which is the start of three consecutive batches that each took at most full. The
// batches ran back to back from time 0. If full speed never returned, it returns the rest of the run.
func recovery(times []time.Duration, cut, full time.Duration) time.Duration {
	var begun time.Duration
	for i, d := range times {
		if begun >= cut && i+3 <= len(times) && slices.Max(times[i:i+3]) <= full {
			break
		}
		begun += d
	}
	return begun - cut
}
