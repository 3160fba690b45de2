package chaos

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/mesh"
)

// killOverlapping runs overlap on two random ranks. It does nothing if the others would lose their quorum.
func (r *runner) killOverlapping() error {
	first := r.victim()
	second := (first + 1 + r.rng.IntN(r.cfg.Ranks-1)) % r.cfg.Ranks
	dead := []int{first, second}
	alone := func(x int) bool { // no survivor on its host votes for it
		return !slices.ContainsFunc(r.onHost(r.hostOf(x)), func(y int) bool { return !slices.Contains(dead, y) })
	}
	if r.cfg.Ranks <= 2*len(dead) && slices.ContainsFunc(dead, alone) {
		return nil
	}
	return r.overlap(first, second)
}

// overlap kills a rank, and then a second one that has not completed the last operation before the first death. To leave the second
// behind, it holds up an operation by stopping the first, stops the second in that operation, and lets the others complete it.
func (r *runner) overlap(first, second int) error {
	a, b, marks := r.w.Live[first], r.w.Live[second], r.marks()
	r.res.fault("overlap", first, second)
	for _, act := range []func(){
		func() { r.w.Stop(a, false) },
		func() { r.w.Stop(b, true) },
		func() { r.w.Cont(a) },
		func() { r.w.Kill(a) },
	} {
		act()
		if err := r.sleep(time.Duration(5+r.rng.IntN(20)) * time.Millisecond); err != nil {
			return err
		}
	}
	r.w.Kill(b)
	r.w.Until(b.stop)
	if err := r.survive(marks, "overlapping kills", first, second); err != nil {
		return err
	}
	return r.replace(first, second)
}

// deadSegments counts the shared segments of dead processes that the ranks still map. It waits for the ranks to unmap them first.
func (r *runner) deadSegments() (int, error) {
	const unfinishedLink = 2 * peernet.HandshakeTime // how long a rank keeps the memory of a joiner that has not set up its link
	for until := time.Now().Add(unfinishedLink + r.scaled(hangLimit)); ; {
		owners := map[int]bool{}
		for _, m := range r.w.Live {
			if err := mappedOwners(m.Pid(), owners); err != nil {
				return 0, r.broken("", "cannot read the mappings of %s: %v", m.Name, err)
			}
		}
		dead := 0
		for _, m := range r.w.Ever {
			if m.Ended() && owners[m.Pid()] {
				dead++
			}
		}
		if dead == 0 || time.Now().After(until) {
			return dead, nil
		}
		if err := r.sleep(50 * time.Millisecond); err != nil {
			return 0, err
		}
	}
}

// mappedOwners adds to owners the pids of the processes whose segments a process maps. It reads /proc, because asking the process would run
// its garbage collector, and that could hide a leak.
func mappedOwners(pid int, owners map[int]bool) error {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return err
	}
	mem, err := os.Open(fmt.Sprintf("/proc/%d/mem", pid))
	if err != nil {
		return err
	}
	defer mem.Close()
	for line := range strings.Lines(string(maps)) {
		var from, to, offset int64
		var rights string
		_, err := fmt.Sscanf(line, "%x-%x %s %x", &from, &to, &rights, &offset)
		if err != nil || offset != 0 || !strings.Contains(line, "/memfd:"+mesh.SegmentName+" ") {
			continue
		}
		if s, err := mesh.ReadSegment(io.NewSectionReader(mem, from, 1<<47)); err == nil { // it fails if the segment was unmapped meanwhile
			owners[s.PID] = true
		}
	}
	if !owners[pid] {
		return errors.New("its own segment is not among them")
	}
	return nil
}

// stillMapped names the result of deadSegments in reports.
const stillMapped = "dead ranks' segments still mapped"

// overlaps repeats overlapping kills in one world of two hosts. Each host keeps its lower rank throughout.
func overlaps(r *runner, n int) error {
	r.edit = func(a *RankArgs) { a.Life = time.Hour }
	mapped := 0
	err := r.runWorlds(n, n, func(i int) error {
		victims := [2]int{1, 3}
		err := r.overlap(victims[i%2], victims[1-i%2])
		if err == nil && i == n-1 {
			mapped, err = r.deadSegments()
		}
		return err
	}, nil)
	r.res.atLeast("cycles of two kills", float64(n), float64(r.res.Faults), "")
	r.res.atMost(stillMapped, 0, float64(mapped), "")
	return err
}
