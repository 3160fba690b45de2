package flight

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strconv"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/ops"
)

// Entry is a recorded operation, in the form of one line of JSON. Times are Unix nanoseconds, and 0 for a state that was not reached.
type Entry struct {
	Rank        int    `json:"rank"` // world rank of the process
	Incarnation uint32 `json:"incarnation"`
	Group       string `json:"group"` // the group's ID, in hexadecimal
	Name        string `json:"group_name,omitempty"`
	Seq         uint64 `json:"sequence"`
	Op          string `json:"operation"`
	DType       string `json:"dtype,omitempty"`
	Peer        int    `json:"peer"` // the group rank of the root, or of the other end of a send or receive
	Epoch       uint64 `json:"epoch"`
	Set         []int  `json:"set"` // the active world ranks in that epoch; null: no longer known
	BytesIn     int    `json:"bytes_in"`
	BytesOut    int    `json:"bytes_out"`
	State       string `json:"state"`             // scheduled, started, ended
	Outcome     string `json:"outcome,omitempty"` // how it ended
	Created     int64  `json:"created_ns"`
	Started     int64  `json:"started_ns,omitempty"`
	Ended       int64  `json:"ended_ns,omitempty"`
	WaitedFor   []int  `json:"waited_for,omitempty"` // the world ranks that the operation was last waiting for

	world  bool
	op     ops.Op
	out    ops.Outcome
	size   int // the size of an element, in bytes
	dt     dtype.DType
	whole  bool // all ranks of the group are active
	uneven bool
	limit  int64 // the operation's timeout, in milliseconds
}

// These are the values of Entry.State.
const (
	Scheduled = "scheduled"
	Started   = "started"
	Ended     = "ended"
)

// groupSnapshot is a copy of a group's records.
type groupSnapshot struct {
	groupInfo
	records  [2][]record // the collectives, and the sends and receives
	versions []version
	waits    []wait
}

func (k *groupSnapshot) len() int { return len(k.records[0]) + len(k.records[1]) }

func (g *Group) snapshot() groupSnapshot {
	g.mu.Lock()
	defer g.mu.Unlock()
	return groupSnapshot{g.groupInfo, g.read(), slices.Clone(g.versions), slices.Clone(g.waits)}
}

// gap records that older operations have been overwritten or dropped. They belonged to one group, or to several closed ones.
type gap struct {
	world  bool
	n      uint64 // number of missing operations
	since  int64
	oldest uint64 // the sequence number of the oldest operation that is still recorded
}

// State is an immutable snapshot of a Recorder, so it can be written out at any pace.
type State struct {
	cfg     Config
	groups  []groupSnapshot
	gone    uint64
	horizon int64
}

// State returns a snapshot of all records. It only copies memory, and leaves the formatting to the methods of State.
func (r *Recorder) State() *State {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &State{cfg: r.cfg, groups: slices.Clone(r.retired), gone: r.gone, horizon: r.horizon}
	for _, g := range r.open {
		s.groups = append(s.groups, g.snapshot())
	}
	return s
}

// Entries returns the operations of all groups, in the order in which they were issued.
func (s *State) Entries() []Entry {
	all, _ := s.collect()
	return all
}

// collect returns the entries, and the gaps that precede them.
func (s *State) collect() (all []Entry, gaps []gap) {
	if s == nil {
		return nil, nil
	}
	if s.gone > 0 {
		gaps = append(gaps, gap{n: s.gone, since: s.wall(s.horizon) + 1})
	}
	for i := range s.groups {
		k := &s.groups[i]
		if x := k.records[0]; len(x) > 0 && x[0].at > 0 {
			gaps = append(gaps, gap{k.id == s.cfg.World, uint64(x[0].at), s.wall(int64(x[0].words[wCreated])), x[0].seq()})
		}
		all = s.entries(all, k)
	}
	slices.SortStableFunc(all, func(a, b Entry) int { return cmp.Compare(a.Created, b.Created) })
	return all, gaps
}

// wall converts a reading of the caller's clock to Unix nanoseconds.
func (s *State) wall(now int64) int64 { return s.cfg.Origin.UnixNano() + now }

func (s *State) entries(all []Entry, k *groupSnapshot) []Entry {
	sets := make([][]int, len(k.versions))
	for i := range sets {
		sets[i] = k.versions[i].active.Slots()
	}
	group := strconv.FormatUint(k.id, 16)
	for _, fs := range k.records {
		for i := range fs {
			w := &fs[i]
			in, out := w.bytes()
			e := Entry{
				Rank: s.cfg.Rank, Incarnation: s.cfg.Incarnation, Group: group, Name: k.name,
				Seq: w.seq(), Op: w.op().String(), Peer: w.peer(), Epoch: w.epoch(), BytesIn: in, BytesOut: out,
				State: Scheduled, Created: s.wall(int64(w.words[wCreated])),
				world: k.id == s.cfg.World, op: w.op(), out: w.out(), size: 1, dt: w.dt(), uneven: w.uneven(), limit: k.limit.Milliseconds(),
			}
			if n := e.dt.Size(); n > 0 {
				e.size, e.DType = n, e.dt.String()
			}
			if w.started() {
				e.State, e.Started = Started, s.wall(int64(w.words[wStarted]))
			}
			if e.out != 0 {
				e.State, e.Outcome, e.Ended = Ended, e.out.String(), s.wall(int64(w.words[wEnded]))
			}
			for i := range k.versions {
				if v := &k.versions[i]; v.epoch&halfMask == e.Epoch {
					e.Epoch, e.Set, e.whole = v.epoch, sets[i], len(sets[i]) == v.size
					break
				}
			}
			for i := range k.waits {
				if k.waits[i].at == w.at {
					e.WaitedFor = k.waits[i].missing.Slots()
				}
			}
			all = append(all, e)
		}
	}
	return all
}

// WriteJSON writes one line for each operation, in the order in which they were issued.
func (s *State) WriteJSON(w io.Writer) error {
	enc := json.NewEncoder(w)
	all := s.Entries()
	for i := range all {
		if err := enc.Encode(&all[i]); err != nil {
			return err
		}
	}
	return nil
}

// ReadJSON reads what WriteJSON wrote.
func ReadJSON(r io.Reader) (all []Entry, err error) {
	dec := json.NewDecoder(r)
	for {
		var e Entry
		switch err := dec.Decode(&e); err {
		case nil:
			all = append(all, e)
		case io.EOF:
			return all, nil
		default:
			return all, fmt.Errorf("operation %d of the dump: %w", len(all)+1, err)
		}
	}
}
