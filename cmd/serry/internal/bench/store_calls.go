package bench

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"
)

// storeCase is one kind of call to the store.
type storeCase struct {
	batchShape
	calls int           // the minimum number of calls; each has its own keys
	pause time.Duration // how long to sleep before each call
	note  string        // added to the name; a case with a note makes exactly that many calls
}

func (c storeCase) String() string {
	name := c.batchShape.String()
	if !c.moves() {
		name = fmt.Sprintf("%s x %d", c.Op, c.Entries)
	}
	if c.pause > 0 {
		return name + " after a pause"
	}
	return strings.TrimSpace(name + " " + c.note)
}

func (c storeCase) puts() bool { return strings.HasPrefix(c.Op, "put") }
func (c storeCase) moves() bool {
	return c.puts() || strings.HasPrefix(c.Op, "get") || c.Op == "upsert"
}

// storeCases returns the cases to run on a new pool, in order. The first two fill it twice over, so the other puts find it full.
func storeCases(pool int64, large int) []storeCase {
	const block, page, small = 2 << 20, 64 << 10, 4 << 10
	blocks := int(min(64, pool/16/block))
	batches := int(pool) / (blocks * block)
	cases := []storeCase{
		{batchShape: batchShape{"put", blocks, block}, calls: batches * 3 / 4, note: "into new memory"},
		{batchShape: batchShape{"put", blocks, block}, calls: batches * 5 / 4, note: "with eviction"},
	}
	add := func(op string, entries, size int, pause time.Duration) {
		c := storeCase{batchShape: batchShape{op, entries, size}, calls: leastCalls, pause: pause}
		if pause > 0 {
			c.calls = 15
		} else if !c.puts() { // enough values that they are not in the CPU's caches
			c.calls = max(1, min(int(pool/4)/(entries*size), 4096/entries))
		}
		cases = append(cases, c)
	}
	ordinary := func(op string) {
		for _, size := range []int{small, page, block, large} {
			add(op, 1, size, 0)
		}
		add(op, 1, page, storePause)
		add(op, 256, small, 0)
		add(op+"-parts", 16, page, 0)
		add(op+"-bytes", 1, small, 0)
		add(op+"-bytes", 1, block, 0)
		add(op+"-bytes", 32, page, 0)
	}
	ordinary("put")
	add("put", 256, page, 0)
	add("get", blocks, block, 0)
	add("get", 256, page, 0)
	ordinary("get")
	add("exists", 4096, smallValue, 0)
	add("exists", 32, smallValue, storePause)
	for _, op := range []string{"exists", "miss", "remove", "upsert"} {
		add(op, 1, small, 0)
		add(op, 128, small, 0)
	}
	return cases
}

// run returns the time of one call: the mean for puts without a pause, because a few of them wait for pages or eviction, and otherwise
// the median.
func (s *storeRun) run(p *storePool, c storeCase) (float64, error) {
	turn := s.Turn
	if c.note != "" {
		turn = 0
	}
	times, err := p.order(s.result, "run %s %d %d %d %d %d", c.Op, c.Entries, c.Size, c.calls, turn, c.pause)
	if err != nil {
		return 0, err
	}
	if !c.puts() || c.pause > 0 {
		return medianTime(times), nil
	}
	var total time.Duration
	for _, t := range times {
		total += t
	}
	return float64(total) / float64(len(times)), nil
}

// medianRatio returns the median of the rounds' ratios.
func medianRatio(a, b []float64) float64 {
	ratios := make([]float64, len(a))
	for round := range ratios {
		ratios[round] = a[round] / b[round]
	}
	return median(ratios)
}

// runAll starts a pool, and appends the time of each case to times.
func (s *storeRun) runAll(kind storeKind, cases []storeCase, times [][]float64) error {
	p, half := s.newPool(kind), 0
	defer p.close()
	for _, c := range cases {
		half = max(half, c.Entries*c.Size)
	}
	if err := p.start(s.Pool, s.part == "own", 2*half); err != nil {
		return err
	}
	// A hypervisor takes free pages back, and their next fault then costs ten times as much. Touch and free as much memory as the pool will
	// use, so that the times depend less on that.
	pages, err := touchedMemory(int(s.Pool), false)
	if err != nil {
		return err
	}
	_ = syscall.Munmap(pages)
	for i, c := range cases {
		t, err := s.run(p, c)
		if err != nil {
			return err
		}
		times[i] = append(times[i], t)
	}
	return nil
}

// calls runs the part "own" or "other", whichever s.part names.
func (s *storeRun) calls() error { return s.compare(s.kinds, storeCases(s.Pool, int(s.Bytes))) }

// tcp times the batches that engines move between hosts. Mooncake uses TCP within a host too.
func (s *storeRun) tcp() error {
	var kinds []storeKind
	for _, kind := range s.kinds {
		if kind.name == mooncakeName {
			kinds = append(kinds, kind)
			continue
		}
		kinds = append(kinds, storeKind{name: kind.name + ", TCP", python: kind.python, links: "tcp"})
		if kind.python != "" {
			kinds = append(kinds, storeKind{name: kind.name + ", same host", python: kind.python})
		}
	}
	return s.compare(kinds, slices.DeleteFunc(storeCases(s.Pool, int(s.Bytes)), func(c storeCase) bool {
		plain := c.Op == "put" || c.Op == "get"
		return !plain || c.Entries == 1 || c.Size < 64<<10
	}))
}

// compare lets the contestants take turns at the cases.
func (s *storeRun) compare(kinds []storeKind, cases []storeCase) error {
	times := make([][][]float64, len(kinds)) // by contestant, case and round
	for i := range times {
		times[i] = make([][]float64, len(cases))
	}
	for round := range s.Rounds {
		s.progress(fmt.Sprintf(", round %d of %d", round+1, s.Rounds))
		for turn := range kinds {
			i := (round + turn) % len(kinds)
			if err := s.runAll(kinds[i], cases, times[i]); err != nil {
				return err
			}
		}
	}
	last := len(kinds) - 1
	for n, c := range cases {
		for i, kind := range kinds {
			row := StoreRow{Case: c.String(), Who: kind.name, Value: median(slices.Clone(times[i][n])), Unit: nanoseconds}
			if c.moves() {
				row.Bytes = c.Entries * c.Size
			}
			if i != last && kinds[last].name == mooncakeName {
				row.Ratio, row.Of = medianRatio(times[last][n], times[i][n]), "the speed of Mooncake"
			}
			s.add(row)
		}
	}
	return nil
}
