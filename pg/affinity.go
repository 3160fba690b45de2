package pg

import (
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/topo"
)

// The kernel often puts ranks that wake each other on one core while another core is idle. They then yield to each other and never sleep,
// so they stay there for milliseconds, and a small torch all_reduce takes 60 to 80 µs instead of 15.
//
// A rank that yields therefore publishes which core it is on. If lower ranks already fill that core's fair share, the rank moves away. It
// removes the core from its affinity mask, and restores the mask at once. It does not pin itself, because the program's threads would
// inherit that. It stays if other processes keep the remaining cores busy, or with SERRY_SPREAD=off. It prefers a whole core that shares
// its last-level cache, and stays on the NUMA node that its segment prefers. The kernel may still move it, which numactl can prevent.
//
// The topology logic is tested on sysfs trees recorded by the hwloc project (BSD licence, in device/topo/testdata), and has not been timed
// on a machine with several caches or NUMA nodes.

// spreader moves the driver's thread away from a core that has too many ranks. It belongs to the holder of the progress lock.
type spreader struct {
	seq                 uint64 // the operation in which the cores were last checked
	at                  time.Duration
	cores, full, beyond []int // scratch
	// the earliest time of the next attempt to move, and the pause before it, which doubles while the core stays crowded
	next, pause time.Duration
	taken       int // yields in a row in which another thread ran
}

const (
	spreadEvery      = 200 * time.Microsecond // the interval between checks; each costs a system call, and a cache miss for each rank
	leastSpreadPause = 100 * time.Microsecond
	mostSpreadPause  = time.Second
	// a longer yield means that another thread ran; an idle core returns sooner, and a rank needs longer to send a frame
	takenYield = 4 * time.Microsecond
)

// spread moves the thread off a crowded core. The driver calls it when it starts to yield in operation seq.
func (s *spreader) spread(g *groupCore, seq uint64, now time.Duration) {
	cores, ranks := int(g.proc.cores.Load()), int(g.proc.localRanks.Load())
	if g.proc.cfg.NoSpread || cores < 2 || ranks < 2 {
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

// move moves the thread to the nearest allowed core that is not full. It prefers the same last-level cache, and never leaves the NUMA
// node.
func (s *spreader) move(t topo.Topology, from int, avoid func([]int) bool) bool {
	for _, reach := range topo.Reaches {
		s.beyond = t.Beyond(s.beyond[:0], from, s.full, reach)
		if avoid(s.beyond) {
			return true
		}
	}
	return false
}

// yield yields the core, for a caller that polls the links. Ranks without shared memory cannot see each other's cores, so it detects a
// crowded core by how long its yields take. The threshold depends on the rank, so that two ranks on one core do not both move at once.
func (s *spreader) yield(g *groupCore) {
	begin := g.proc.ground.Now()
	g.proc.ground.Yield()
	now := g.proc.ground.Now()
	if now-begin < takenYield {
		s.taken, s.pause = 0, s.pause/2
		return
	}
	s.taken++
	if s.taken < 4+3*(g.rank%8) || now < s.next || g.proc.cfg.NoSpread {
		return
	}
	s.pause = min(max(2*s.pause, leastSpreadPause), mostSpreadPause)
	s.taken, s.next = 0, now+s.pause
	if n := host.Runnable(); n > 1 && n <= int(g.proc.cores.Load()) {
		s.full = append(s.full[:0], host.Core())
		s.move(host.Topology(), s.full[0], host.Avoid)
	}
}

// crowded appends to full the cores that have at least share ranks. cores lists each rank's core, and mine is this rank's index in it.
// crowded appends nothing unless the ranks before mine already fill this rank's core.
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
