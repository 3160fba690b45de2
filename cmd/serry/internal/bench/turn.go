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

// Operations that are timed, in the order of tables.
const (
	opAllReduce     = "all_reduce"
	opAllGather     = "all_gather"
	opReduceScatter = "reduce_scatter"
	opBroadcast     = "broadcast"
	opAllToAll      = "all_to_all"
	opBarrier       = "barrier"
	opSend          = "send"   // from rank 0 to rank 1
	opMemcpy        = "memcpy" // within each rank, all at once: a limit, not an operation
)

var collectiveOps = []string{opAllReduce, opAllGather, opReduceScatter, opBroadcast, opAllToAll, opBarrier}

// A Case is one operation to time.
type Case struct {
	Op string `json:"op"`
	// Bytes is the length of the longer one of a rank's two buffers, as nccl-tests count: of what all_gather gives and of what
	// reduce_scatter takes. 0 for a barrier.
	Bytes int64  `json:"bytes"`
	DType string `json:"dtype"`
	Ranks int    `json:"ranks"`
	Link  string `json:"link"` // shm, tcp
	// InPlace: both buffers are the same memory, or one is the rank's part of the other.
	InPlace bool `json:"in_place"`
}

func (c Case) String() string {
	s := fmt.Sprintf("%s %s, %d ranks, %s", c.Op, bytesize.Text(c.Bytes), c.Ranks, c.Link)
	if c.InPlace {
		s += ", in place"
	}
	return s
}

// length is Bytes, or a little more where that cannot be divided among the ranks.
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

// page is where buffers begin.
const page = 4096

// room is what a set of buffers takes in a rank's memory: two, though in place one is used.
func (c Case) room() int64 { return (c.length() + page - 1) / page * page * 2 }

// large is from where on it matters whether a buffer is in the cache.
const large = 1 << 20

// used is how much of a set a rank reads and writes, at least.
func (c Case) used() int64 {
	if c.InPlace || c.Op == opAllGather || c.Op == opReduceScatter { // the shorter buffer counts for nothing
		return c.length()
	}
	return 2 * c.length()
}

// sets is how many sets of buffers the ranks use by turns: from 1 MiB on those of all ranks together are at least four times as
// large as the last-level cache, so that none is there when its turn comes again.
func (c Case) sets(cache int64) int64 {
	if c.Bytes < large {
		return 1
	}
	all := c.used() * int64(c.Ranks)
	return max(2, (4*cache+all-1)/all)
}

// lastLevelCache is the bytes of all that the host has.
func lastLevelCache() int64 {
	_, all := host.Topology().LLCBytes()
	return all
}

// A reading is what the clock said when a rank entered a call and when it returned.
type reading struct{ entered, left int64 }

// suits says whether a team is to run the case.
func (c Case) suits(t *team) bool {
	switch {
	case c.DType == "bf16":
		return t.name == teamGo
	case c.Op == opMemcpy: // Go's and the C library's
		return t.name == teamGo || t.name == peerC
	case slices.Contains(sockets, t.name):
		return c.Op == opSend
	case t.name == peerNoCRC:
		return c.Bytes >= uncheckedBytes
	case t.name == peerAlloc:
		return c.Bytes >= large
	}
	return true
}

// durations is the one definition of time in these measurements: a call takes from when the last rank has entered it until the last
// one has returned, on the clock that all processes of a host share. readings are those of each rank. inARow is the time of a call if
// all are taken for one, from the first entry of any rank: where ranks share cores, some are far before the last one begins.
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

// team is the ranks of one library, which wait for orders: rank.h has the words.
type team struct {
	name  string
	ranks []*orders // by rank
	procs []*proc   // that were started for it: one for each rank, or a launcher
	hosts []*harness.Host
	spent time.Duration // on its turns
	out   error         // why it plays no more
}

// orders is the connection to a rank.
type orders struct {
	net.Conn
	in *bufio.Reader
}

// errNone: the library has no such operation.
var errNone = errors.New("no such operation")

// wrongError is a result that is not what the ranks gave.
type wrongError struct{ what string }

func (e *wrongError) Error() string { return "bench: wrong result: " + e.what }

// ask has all ranks do the same, and returns what each answers.
func (t *team) ask(ctx context.Context, format string, a ...any) ([]string, error) {
	stop := context.AfterFunc(ctx, t.hangUp)
	defer stop()
	for _, r := range t.ranks {
		_ = r.SetDeadline(time.Now().Add(patience))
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

// lost is the error when a rank answers no more.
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
		if r != nil { // it has not come
			_ = r.Close()
		}
	}
}

// A loop is the calls of one turn.
type loop struct {
	sets        int64
	warm, calls int  // not timed, and timed
	apart       bool // a barrier lies before each call; else before the first one
	check       bool // one more call follows, with other values, whose result is checked
}

// turn has the team run a case and returns what each call took, and all as a whole.
func (t *team) turn(ctx context.Context, c Case, l loop) (took []time.Duration, inARow time.Duration, err error) {
	number, begin := map[bool]int{true: 1}, time.Now()
	answers, err := t.ask(ctx, "turn %s %s %d %d %d %d %d %d %d", c.Op, c.DType, number[c.InPlace], c.length(), l.sets, l.warm, l.calls, number[l.apart], number[l.check])
	t.spent += time.Since(begin)
	if err != nil {
		return nil, 0, err
	}
	return t.times(answers, l.calls)
}

// times is what calls took by the readings of all ranks.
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

// survive ends the last rank with SIGKILL, and has the others run an all_reduce in the same group.
func (t *team) survive(ctx context.Context) error {
	last := len(t.ranks) - 1
	t.procs[last].kill()
	<-t.procs[last].done
	_ = t.ranks[last].Close()
	t.ranks = t.ranks[:last]
	_, err := t.ask(ctx, "survive %d", last)
	return err
}

// retire takes a team out, unless it only lacks an operation. Ranks that wait for a lost one would take the cores from the others.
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
