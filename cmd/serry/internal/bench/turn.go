package bench

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/testing/harness"
)

// The operations that are timed, in the order in which tables list them.
const (
	opAllReduce     = "all_reduce"
	opAllGather     = "all_gather"
	opReduceScatter = "reduce_scatter"
	opBroadcast     = "broadcast"
	opAllToAll      = "all_to_all"
	opBarrier       = "barrier"
	opSend          = "send"   // from rank 0 to rank 1
	opMemcpy        = "memcpy" // a local copy on all ranks at once, as a lower bound for the others
)

var collectiveOps = []string{opAllReduce, opAllGather, opReduceScatter, opBroadcast, opAllToAll, opBarrier}

// A Case is one operation to time.
type Case struct {
	Op string `json:"op"`
	// Bytes is the size of the larger of a rank's two buffers, as in nccl-tests: the output of all_gather, and the input of reduce_scatter.
	// It is 0 for a barrier.
	Bytes int64  `json:"bytes"`
	DType string `json:"dtype"`
	Ranks int    `json:"ranks"`
	Link  string `json:"link"` // shm, tcp or rdma
	// InPlace is true if both buffers are the same memory, or the smaller one is the rank's part of the larger.
	InPlace bool `json:"in_place"`
}

func (c Case) String() string {
	s := fmt.Sprintf("%s %s, %d ranks, %s", c.Op, bytesize.Text(c.Bytes), c.Ranks, c.Link)
	if c.InPlace {
		s += ", in place"
	}
	return s
}

// length returns Bytes, rounded up to whole elements, and where necessary to equal parts for all ranks.
func (c Case) length() int64 {
	if c.Op == opBarrier {
		return 0
	}
	whole := int64(elementSize(c.DType))
	if c.Op == opAllGather || c.Op == opReduceScatter || c.Op == opAllToAll {
		whole *= int64(c.Ranks)
	}
	return (c.Bytes + whole - 1) / whole * whole
}

func elementSize(dtype string) int {
	if dtype == "bf16" {
		return 2
	}
	return 4
}

// page is the alignment of buffers.
const page = 4096

// room returns the bytes that one set of buffers takes in a rank's memory. A set has room for two buffers, even if the case is in place.
func (c Case) room() int64 { return (c.length() + page - 1) / page * page * 2 }

// large is the size from which it matters whether a buffer is in the cache.
const large = 1 << 20

// used returns a lower bound on the bytes of a set that a rank reads and writes.
func (c Case) used() int64 {
	if c.InPlace || c.Op == opAllGather || c.Op == opReduceScatter { // the smaller buffer is ignored
		return c.length()
	}
	return 2 * c.length()
}

// sets returns how many sets of buffers the ranks rotate through. From 1 MiB on, the sets of all ranks together are at least four times as
// large as the last-level cache, so that a set has left the cache before it is used again.
func (c Case) sets(cache int64) int64 {
	if c.Bytes < large {
		return 1
	}
	all := c.used() * int64(c.Ranks)
	return max(2, (4*cache+all-1)/all)
}

// lastLevelCache returns the total size of the host's last-level caches.
func lastLevelCache() int64 {
	_, all := host.Topology().LLCBytes()
	return all
}

// reading holds the clock's values when a rank entered a call and when it returned.
type reading struct{ entered, left int64 }

// suits reports whether a team should run the case.
func (c Case) suits(t *team) bool {
	switch {
	case c.DType == "bf16":
		return t.name == teamGo
	case c.Op == opMemcpy: // Go's copy and the C library's memcpy
		return t.name == teamGo || t.name == peerC
	case t.name == sockets[0] && c.InPlace:
		return slices.Contains([]string{opSend, opBroadcast, opAllGather}, c.Op)
	case slices.Contains(sockets, t.name):
		return c.Op == opSend
	case t.name == peerNoCRC:
		return c.Bytes >= uncheckedBytes
	case t.name == peerAlloc:
		return c.Bytes >= large
	}
	return true
}

// durations computes the times of calls from each rank's readings. It defines time for all libraries: a call lasts from when the last rank
// enters it until the last rank returns, on the clock that all processes of a host share.
//
// inARow is the time of the whole sequence divided by the number of calls. It counts from the first entry of any rank, because ranks that
// share cores can be far ahead before the last one begins.
func durations(readings [][]reading) (took []time.Duration, inARow time.Duration, err error) {
	all := slices.Clone(readings[0])
	first := all[0].entered
	for _, r := range readings[1:] {
		first = min(first, r[0].entered)
		for i := range all {
			all[i].entered, all[i].left = max(all[i].entered, r[i].entered), max(all[i].left, r[i].left)
		}
	}
	for _, r := range all {
		if r.left <= r.entered {
			return nil, 0, errors.New("bench: a call ended before it began: the cores of this machine have different clocks")
		}
		took = append(took, time.Duration(r.left-r.entered))
	}
	return took, time.Duration(all[len(all)-1].left-first) / time.Duration(len(all)), nil
}

// team is the ranks of one library, which wait for commands. peers/rank.h describes the protocol.
type team struct {
	name  string
	ranks []*orders // the connection to each rank; nil until it has connected
	procs []*proc   // its processes: one for each rank, or one launcher
	hosts []*harness.Host
	spent time.Duration // the total time of its turns
	out   error         // why it was retired, or nil while it takes part
}

// orders is the connection on which a rank gets its commands.
type orders struct {
	net.Conn
	in *bufio.Reader
}

// errNone means that a library does not have the operation.
var errNone = errors.New("no such operation")

// wrongError reports that an operation has returned a wrong result.
type wrongError struct{ what string }

func (e *wrongError) Error() string { return "bench: wrong result: " + e.what }

// ask sends the same command to all ranks, and returns their answers without the first word.
func (t *team) ask(ctx context.Context, format string, a ...any) ([]string, error) {
	stop := context.AfterFunc(ctx, t.hangUp)
	defer stop()
	for _, r := range t.ranks {
		_ = r.SetDeadline(time.Now().Add(waitTimeout))
		if _, err := fmt.Fprintf(r, format+"\n", a...); err != nil {
			return nil, t.lost(ctx, err)
		}
	}
	answers := make([]string, len(t.ranks))
	var bad error
	for i, r := range t.ranks {
		s, err := r.in.ReadString('\n')
		if err != nil {
			return nil, t.lost(ctx, fmt.Errorf("rank %d: %w", i, err))
		}
		word, rest, _ := strings.Cut(strings.TrimSpace(s), " ")
		switch word {
		case "none":
			bad = errNone
		case "wrong":
			bad = &wrongError{t.name + ", " + rest}
		case "failed":
			bad = fmt.Errorf("bench: %s: %s", t.name, rest)
		}
		answers[i] = rest
	}
	return answers, bad
}

// lost returns the error for a rank that has stopped answering, with the stderr of the team's processes.
func (t *team) lost(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	said := ""
	for _, p := range t.procs {
		if s := p.stderr(); s != "" {
			said += "; " + s[:min(len(s), 1000)]
		}
	}
	return fmt.Errorf("bench: %s: %w%s", t.name, err, said)
}

func (t *team) hangUp() {
	for _, r := range t.ranks {
		if r != nil { // nil for a rank that never connected
			_ = r.Close()
		}
	}
}

// loop describes the calls of one turn.
type loop struct {
	sets        int64
	warm, calls int  // the numbers of untimed and of timed calls
	apart       bool // run a barrier before every call, and not only before the first timed one
	check       bool // make one more call with new values, and verify its result
}

// turn makes the team run a case. It returns the time of each call, and the average over the whole sequence (see durations).
func (t *team) turn(ctx context.Context, c Case, l loop) (took []time.Duration, inARow time.Duration, err error) {
	number, begin := map[bool]int{true: 1}, time.Now()
	answers, err := t.ask(ctx, "turn %s %s %d %d %d %d %d %d %d", c.Op, c.DType, number[c.InPlace], c.length(), l.sets, l.warm, l.calls, number[l.apart], number[l.check])
	t.spent += time.Since(begin)
	if err != nil {
		return nil, 0, err
	}
	return t.times(answers, l.calls)
}

// times parses the clock readings in the ranks' answers, and passes them to durations.
func (t *team) times(answers []string, calls int) (took []time.Duration, inARow time.Duration, err error) {
	readings := make([][]reading, len(answers))
	for i, a := range answers {
		f := strings.Fields(a)
		if len(f) != 2*calls {
			return nil, 0, fmt.Errorf("bench: %s, rank %d: got %d clock readings, want %d", t.name, i, len(f), 2*calls)
		}
		for ; len(f) > 0; f = f[2:] {
			entered, err1 := strconv.ParseInt(f[0], 10, 64)
			left, err2 := strconv.ParseInt(f[1], 10, 64)
			if err := errors.Join(err1, err2); err != nil {
				return nil, 0, fmt.Errorf("bench: %s, rank %d: %w", t.name, i, err)
			}
			readings[i] = append(readings[i], reading{entered, left})
		}
	}
	return durations(readings)
}

// survive kills the last rank with SIGKILL, and checks that the others can still run an all_reduce in the same group.
func (t *team) survive(ctx context.Context) error {
	last := len(t.ranks) - 1
	t.procs[last].kill()
	<-t.procs[last].done
	_ = t.ranks[last].Close()
	t.ranks = t.ranks[:last]
	_, err := t.ask(ctx, "survive %d", last)
	return err
}

// retire takes a team out of the benchmark after an error, unless it only lacks an operation. It stops the team's processes, because ranks
// that wait for a lost one would take the cores from other teams.
func (t *team) retire(err error) {
	if errors.Is(err, errNone) {
		return
	}
	t.out = err
	t.hangUp()
	for _, p := range t.procs {
		p.end()
	}
}
