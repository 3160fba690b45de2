package bench

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/cmd/serry/internal/sim/replay"
)

// StoreConfig holds the flags of serry bench store.
type StoreConfig struct {
	Parts          []string
	Bytes          int64 // the size of the large object
	Pool           int64 // the pool's memory in the parts "tcp", "other" and "own"
	Rounds         int
	Turn           time.Duration
	Objects        []int // the numbers of objects in the part "scale"
	RestartObjects int
	DiskBytes      int64
	DiskDir        string
	Trace          string
	Blocks         int    // the largest capacity in a replay
	Python         string // a Python with serry-mooncake
	Mooncake       string // a Python with Mooncake's own store
}

var storeParts = []string{"tcp", "other", "own", "network", "replay", "replay-disks", "master", "scale", "restart", "disk"}

// StoreDefaults returns the default flags.
func StoreDefaults() StoreConfig {
	return StoreConfig{Parts: storeParts, Bytes: 16 << 20, Pool: 2 << 30, Rounds: 5, Turn: 150 * time.Millisecond, Objects: []int{1_000_000},
		Blocks:         30_000,
		RestartObjects: 100_000, DiskBytes: 512 << 20, DiskDir: ".", Python: "build/venv/bin/python", Mooncake: "build/mooncake/bin/python"}
}

func (c *command) store() *cobra.Command {
	cfg := StoreDefaults()
	cmd := c.sub("store", "Compare the KV store with Mooncake's, and its SSD tier with fio", `Time the KV store with its default settings, called from Go and through mooncake.store. Each contestant has its own master
process. They take turns in each round, and the values are checked. A ratio is the median of the rounds' ratios.

  tcp      batched puts and gets with the pool's memory in another process, over loopback TCP as between hosts. Beside that run
           Mooncake, and serry with the shared memory that it uses within a host. The method is that of "other".
  other    a cache's load on a pool whose memory is in another process, beside Mooncake. Each round starts a new pool, fills
           it twice over with blocks of 2 MiB, and then times single and batched calls. Puts find the pool full, and count with
           their mean time. The other calls go through many keys, and count with their median; some follow a pause of 20 ms.
           Buffers are registered, except in the cases "bytes". In "parts" a value is in 4 buffers, and "miss" looks up
           absent keys.
  own      the same with the memory in the client's process.
  network  4 readers load prompts of --bytes from 4 owners, each on a link of 1 Gbit/s, beside --random-placement. It needs root.
  replay   usable hits for the first 6,000 requests of --trace, with the calls of vLLM on 2 ranks. 8 owners have room for a tenth,
           a third or all of --blocks. Then one of them is lost and replaced, beside --random-placement.
  replay-disks
           the same with 4 disks that hold half of --blocks: equal ones, and then one with a quarter of the others' size.
  master   keys per second of a master on one core, in batches of 128, by the clock and by its CPU time.
  scale    the master's memory for each object (150-byte keys, 64-byte values), and a put beside one into a new pool.
           Mooncake gets at most 100,000 objects.
  restart  time from kill -9 of the master until all objects have been read again.
  disk     1 MiB objects to and from the SSD tier, from Go, beside fio with direct I/O, 32 requests at a time and a sync
           after each write.

"make bench-store" installs both Python environments. What is missing is reported and skipped. --profile applies to the Go
processes that ran last.`,
		func(ctx context.Context) ([]*Result, error) { return single(Store(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.StringSliceVar(&cfg.Parts, "parts", cfg.Parts, "comma-separated parts to run")
	f.Var((*size)(&cfg.Bytes), "bytes", "size of the large object")
	f.Var((*size)(&cfg.Pool), "pool", "memory of the pool in the parts tcp, other and own")
	f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of times to run each case")
	f.DurationVar(&cfg.Turn, "turn", cfg.Turn, "least duration of each run of a case")
	f.IntSliceVar(&cfg.Objects, "objects", cfg.Objects, "numbers of objects in the part scale; 10000000 needs several GB of memory")
	f.IntVar(&cfg.RestartObjects, "restart-objects", cfg.RestartObjects, "number of objects in the part restart")
	f.Var((*size)(&cfg.DiskBytes), "disk-bytes", "what the part disk writes and reads in each round")
	f.StringVar(&cfg.DiskDir, "disk-dir", cfg.DiskDir, "where it makes its temporary directory")
	f.StringVar(&cfg.Trace, "trace", "", "`file` with the requests to replay, as for serry sim replay, with hash_ids for blocks of 512 tokens")
	f.IntVar(&cfg.Blocks, "blocks", cfg.Blocks, "largest capacity of the pool in a replay")
	f.StringVar(&cfg.Python, "python", cfg.Python, "a Python with serry-mooncake")
	f.StringVar(&cfg.Mooncake, "mooncake", cfg.Mooncake, "a Python with Mooncake's own store")
	return cmd
}

// StoreRow is one contestant's result in one case.
type StoreRow struct {
	Part  string  `json:"part"`
	Case  string  `json:"case"`
	Who   string  `json:"who"`
	Value float64 `json:"value"`
	Unit  string  `json:"unit"`
	Bytes int     `json:"bytes,omitempty"` // the bytes that are moved in the time Value
	Ratio float64 `json:"ratio,omitempty"`
	Of    string  `json:"ratio_of,omitempty"` // what the ratio compares
}

const nanoseconds, usableHits = "ns", "% usable hits"

// storeTable is the result table of Store.
type storeTable []StoreRow

func (rows storeTable) print(w io.Writer) {
	t := newSheet("part", "case", "", "result", "", "")
	for _, r := range rows {
		value := fmt.Sprintf("%.0f %s", r.Value, r.Unit)
		if r.Unit == nanoseconds {
			value = short(time.Duration(r.Value))
		} else if r.Unit == usableHits {
			value = fmt.Sprintf("%.1f%s", r.Value, r.Unit)
		}
		t.add("%s\t%s\t%s\t%s\t%s\t%s", r.Part, r.Case, r.Who, value, optional(r.Bytes > 0, "%.3g GB/s", float64(r.Bytes)/r.Value),
			optional(r.Of != "", "%.2fx %s", r.Ratio, r.Of))
	}
	t.print(w)
}

// storeRun is one run of serry bench store.
type storeRun struct {
	StoreConfig
	ctx    context.Context
	o      Options
	result *Result
	rows   storeTable
	kinds  []storeKind // the contestants, with serry's first
	part   string

	requests []replay.Request // of Trace
}

func (cfg *StoreConfig) check() error {
	var bad checks
	for _, p := range cfg.Parts {
		bad.that(slices.Contains(storeParts, p), "parts", p, "some of %s", strings.Join(storeParts, ", "))
	}
	bad.that(len(cfg.Parts) > 0, "parts", `""`, "some of %s", strings.Join(storeParts, ", "))
	bad.that(1 <= cfg.Bytes && cfg.Bytes <= 64<<20, "bytes", cfg.Bytes, "1 byte to 64 MiB")
	bad.that(max(128<<20, 8*cfg.Bytes) <= cfg.Pool && cfg.Pool <= 256<<30, "pool", cfg.Pool, "128 MiB to 256 GiB, and 8 times --bytes")
	bad.number("rounds", cfg.Rounds, 1, 20)
	bad.that(0 < cfg.Turn && cfg.Turn <= 2*time.Second, "turn", cfg.Turn, "a duration up to 2s")
	for _, n := range cfg.Objects {
		bad.number("objects", n, 1000, 40_000_000)
	}
	bad.number("blocks", cfg.Blocks, 1000, 10_000_000)
	bad.number("restart-objects", cfg.RestartObjects, 1, 10_000_000)
	bad.that(diskBatch<<20 <= cfg.DiskBytes && cfg.DiskBytes <= 16<<30, "disk-bytes", cfg.DiskBytes, "32 MiB to 16 GiB")
	if err := bad.err(); err != nil || !slices.Contains(cfg.Parts, "disk") {
		return err
	}
	return outfile.Dir("--disk-dir", cfg.DiskDir)
}

// Store runs the parts that cfg names.
func Store(ctx context.Context, o Options, cfg StoreConfig) (*Result, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	s := &storeRun{StoreConfig: cfg, ctx: ctx, o: o, result: newResult("store", cfg, "%d rounds", cfg.Rounds), kinds: []storeKind{goStore}}
	if cfg.Trace != "" {
		var err error
		var bad checks
		s.requests, err = readStoreTrace(cfg.Trace)
		bad.that(err == nil, "trace", cfg.Trace, "a trace of requests: %v", err)
		if err != nil {
			return nil, bad.err()
		}
	}
	if _, ok := s.packageDir("--python", cfg.Python); ok {
		s.kinds = append(s.kinds, storeKind{name: "serry, Python", python: cfg.Python})
	}
	if dir, ok := s.packageDir("--mooncake", cfg.Mooncake); ok {
		s.kinds = append(s.kinds, storeKind{name: mooncakeName, python: cfg.Mooncake, master: dir + "/mooncake_master"})
		defer s.o.useReno(ctx, s.result)()
	}
	parts := []func() error{
		s.tcp, s.calls, s.calls, s.network, s.replayMemory, s.replayDisks, s.master, s.scale, s.restart, s.disk,
	}
	for i, run := range parts {
		s.part = storeParts[i]
		if !slices.Contains(cfg.Parts, s.part) {
			continue
		}
		s.progress("")
		if err := run(); err != nil {
			return nil, fmt.Errorf("bench: store, part %s: %w", s.part, err)
		}
	}
	s.result.rows, s.result.Store = s.rows, s.rows
	s.result.noteThrottling()
	return s.result, nil
}

func (s *storeRun) progress(detail string) {
	if s.o.Progress != nil {
		fmt.Fprintf(s.o.Progress, "store: measuring %s%s ...\n", s.part, detail)
	}
}

func (s *storeRun) add(row StoreRow) {
	row.Part = s.part
	s.rows = append(s.rows, row)
}

// packageDir returns the directory of a Python's package mooncake, if that has mooncake.store.
func (s *storeRun) packageDir(flag, python string) (string, bool) {
	if python == "" {
		return "", false
	}
	ctx, cancel := context.WithTimeout(s.ctx, workerTimeout)
	defer cancel()
	dir, err := exec.CommandContext(ctx, python, "-c", "import mooncake.store; print(mooncake.__path__[0])").Output()
	if err != nil {
		s.result.note("skipped %s %s: it cannot import mooncake.store (make bench-store installs it)", flag, python)
	}
	return strings.TrimSpace(string(dir)), err == nil
}

// residentBytes returns the resident memory of a process.
func residentBytes(pid int) (int64, error) {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
	var size, pages int64
	if err == nil {
		_, err = fmt.Sscan(string(b), &size, &pages)
	}
	return pages * int64(os.Getpagesize()), err
}
