package pg

import (
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/topo"
)

// Ranks that wake each other are often put on one core while another has nothing to do. There they yield to each other, never
// sleep, and so stay for milliseconds, at a fraction of their speed. So who yields shows its core, and moves on if the ranks before
// it fill that one already. It is bound to nothing, and stays where it is if other work wants the cores too.

// spreading is the driver's own.
type spreading struct {
	seq                 uint64 // of the last look at the cores
	at                  time.Duration
	cores, full, beyond []int         // scratch
	next, pause         time.Duration // of attempts to move: each waits twice as long as the one before, while the core is crowded
	taken               int           // yields in a row in which another thread ran
}

const (
	spreadEvery      = 200 * time.Microsecond // it takes a system call, and a cache line of each rank
	leastSpreadPause = 100 * time.Microsecond
	mostSpreadPause  = time.Second
	takenYield       = 4 * time.Microsecond // longer than one that finds nobody, shorter than a turn that sends a frame
)

// spread is called by who begins to yield in operation seq.
func (g *Group) spread(seq uint64, now time.Duration) {
	s, cores, ranks := &g.spreading, int(g.w.cores.Load()), int(g.w.localRanks.Load())
	if g.w.cfg.NoSpread || cores < 2 || ranks < 2 {
		return
	}
	if seq-s.seq < collectives.CoresEvery && now-s.at < spreadEvery {
		return
	}
	s.seq, s.at = seq, now
	var mine int
	s.cores, mine = g.comm.Cores(s.cores[:0], host.Core(), seq)
	s.full = crowded(s.full[:0], s.cores, mine, (ranks+cores-1)/cores)
	if len(s.full) == 0 {
		s.pause /= 2
		return
	}
	if now < s.next {
		return
	}
	s.pause = min(max(2*s.pause, leastSpreadPause), mostSpreadPause)
	s.next = now + s.pause
	if n := host.Runnable(); n > 0 && n <= max(ranks, cores) && s.move(host.Topology(), s.cores[mine], host.Avoid) {
		s.cores, _ = g.comm.Cores(s.cores[:0], host.Core(), seq)
	}
}

// move goes to the nearest core that is not full and that the thread may use: of its last-level cache if it can, never of another node.
func (s *spreading) move(t topo.Topology, from int, avoid func([]int) bool) bool {
	for _, reach := range topo.Reaches {
		s.beyond = t.Beyond(s.beyond[:0], from, s.full, reach)
		if avoid(s.beyond) {
			return true
		}
	}
	return false
}

// yield is that of a caller who reads frames. Ranks that share no memory show each other no cores, so it goes by how long its
// yields take. Ranks differ in their patience, or they would move together.
func (g *Group) yield() {
	s, begin := &g.spreading, g.w.ground.Now()
	g.w.ground.Yield()
	now := g.w.ground.Now()
	if now-begin < takenYield {
		s.taken, s.pause = 0, s.pause/2
		return
	}
	s.taken++
	if s.taken < 4+3*(g.rank%8) || now < s.next || g.w.cfg.NoSpread {
		return
	}
	s.pause = min(max(2*s.pause, leastSpreadPause), mostSpreadPause)
	s.taken, s.next = 0, now+s.pause
	if n := host.Runnable(); n > 1 && n <= int(g.w.cores.Load()) {
		s.full = append(s.full[:0], host.Core())
		s.move(host.Topology(), s.full[0], host.Avoid)
	}
}

// crowded appends the cores that have their share of ranks, if that of the rank at index mine has it of those before it alone.
func crowded(full, cores []int, mine, share int) []int {
	on := func(cores []int, core int) (n int) {
		for _, c := range cores {
			if c == core {
				n++
			}
		}
		return n
	}
	if on(cores[:mine], cores[mine]) < share {
		return full
	}
	for i, c := range cores {
		if on(cores[:i+1], c) == share {
			full = append(full, c)
		}
	}
	return full
}
