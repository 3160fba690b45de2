// Package status describes a world at one moment: its ranks, what each one does, and for whom it waits. From that it concludes which ranks
// are stuck, and which rank is the cause. It does no I/O; package probe collects the data.
package status

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// World is a snapshot of a world. `serry status --json` prints it as JSON.
type World struct {
	ID       string `json:"world"`
	Epoch    uint64 `json:"epoch"`    // the epoch of the newest view that any rank shows
	Active   []int  `json:"active"`   // the ranks of that view
	Size     int    `json:"size"`     // the number of ranks, active or not
	Capacity int    `json:"capacity"` // the number of ranks to which the world can grow
	Change   string `json:"last_change,omitempty"`
	Ranks    []Rank `json:"ranks"` // sorted by rank; includes lost ranks, and evicted processes that still run
	Verdict  `json:"verdict"`
}

// State is the state of a process.
type State string

// The states.
const (
	Running State = "running"
	Stopped State = "stopped" // by a signal or a debugger
	Dead    State = "dead"
	Silent  State = "silent" // neither it nor another process of its host answers
	Out     State = "out"    // it is not a member: it was evicted, has left, or has not joined yet
)

// Rank is one process.
type Rank struct {
	Rank        int     `json:"rank"`
	Incarnation uint32  `json:"incarnation"`
	PID         int     `json:"pid,omitempty"`
	Host        string  `json:"host,omitempty"`
	Address     string  `json:"address,omitempty"` // where it listens, in the form that logs use
	State       State   `json:"state"`
	Lost        bool    `json:"lost,omitempty"` // it was evicted or died, and has not been replaced
	Why         string  `json:"why,omitempty"`  // why it is out or silent
	Epoch       uint64  `json:"epoch,omitempty"`
	Groups      []Group `json:"groups,omitempty"`
	Boundary    uint64  `json:"held_in_boundary,omitempty"` // the Boundary in which it waits until another rank has joined

	Quorum *QuorumWait `json:"quorum_wait,omitempty"` // nil if it has a quorum

	Links map[string][]int `json:"links,omitempty"` // the other ranks, by the transport of large data: shm, tcp or rdma

	// The typical share of the recent time, from 0 to 1, that it has spent waiting: in total, and for each other rank.
	WaitShare    float64         `json:"wait_share,omitempty"`
	WaitShareFor map[int]float64 `json:"wait_share_for,omitempty"`

	Work Work `json:"experts,omitzero"`

	MissingExperts int `json:"missing_experts,omitempty"` // as in the metric serry_ep_missing_experts
}

// Group is what a rank does in one group.
type Group struct {
	ID        ID     `json:"group"`
	Epoch     uint64 `json:"epoch"` // the epoch of the group's last change
	Failed    bool   `json:"failed,omitempty"`
	Active    []int  `json:"active"`
	Entered   uint64 `json:"entered"`              // the last operation at which the rank has arrived
	Completed uint64 `json:"completed"`            // the last one from which it has returned
	Owes      uint64 `json:"uncombined,omitempty"` // the first operation that it has dispatched and not combined
	Operation string `json:"operation,omitempty"`
	Bytes     uint64 `json:"bytes"` // the size of its input to that operation
	Waits     []Wait `json:"waits,omitempty"`
}

// ID identifies a group, and is printed in hexadecimal. The world's is 1.
type ID uint64

func (id ID) String() string { return strconv.FormatUint(uint64(id), 16) }

// MarshalText implements encoding.TextMarshaler.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (id *ID) UnmarshalText(b []byte) error {
	n, err := strconv.ParseUint(string(b), 16, 64)
	*id = ID(n)
	return err
}

// Wait is what a rank waits for in a group.
type Wait struct {
	Seq     uint64  `json:"seq"` // see waitfor.Op
	What    string  `json:"what"`
	For     []int   `json:"for,omitempty"` // the ranks that have not arrived
	Seconds float64 `json:"seconds"`
}

// Verdict says whether the world is stuck, and which ranks are the cause.
type Verdict struct {
	Stuck    bool     `json:"stuck"`              // a rank has waited for a long time or is lost, or experts are missing
	Culprits []int    `json:"culprits,omitempty"` // the ranks that others wait for, that are lost, or that are in a deadlock
	Sentence string   `json:"sentence"`
	Advice   []string `json:"advice,omitempty"` // what the operator can do

	NoQuorum   []int       `json:"waiting_for_quorum,omitempty"` // the ranks that wait for a quorum
	Stragglers []Straggler `json:"stragglers,omitempty"`         // stragglers alone do not make the world stuck
	Slowdowns  []Slowdown  `json:"slowdowns,omitempty"`          // nor do these
}

// Judge sets the verdict. A wait counts as stuck if it has lasted for after, or if the missing rank is dead, stopped or silent.
func (w *World) Judge(after time.Duration) {
	var members []*Rank
	at := map[int]*Rank{} // the members by rank
	for i := range w.Ranks {
		if r := &w.Ranks[i]; r.State != Out {
			members, at[r.Rank] = append(members, r), r
		}
	}
	if v, ok := quorumVerdict(members); ok {
		w.Verdict = v
		return
	}
	var as []waitfor.Answer
	asked := map[int]map[waitfor.Op]bool{}
	longest, who := Wait{}, -1
	for _, r := range w.Ranks {
		for _, g := range r.Groups {
			for _, x := range g.Waits {
				if r.State != Running && r.State != Stopped {
					continue
				}
				o := waitfor.Op{Group: uint64(g.ID), Seq: x.Seq}
				long := x.Seconds >= after.Seconds()
				if long && x.Seconds > longest.Seconds {
					longest, who = x, r.Rank
				}
				for _, s := range x.For {
					b := at[s]
					if b == nil || asked[s][o] || !long && b.State == Running {
						continue
					}
					if asked[s] == nil {
						asked[s] = map[waitfor.Op]bool{}
					}
					asked[s][o] = true
					as = append(as, b.answer(o))
				}
			}
		}
	}
	late, ring := waitfor.Judge(as, func(waitfor.Op) bool { return true })
	held := slices.IndexFunc(as, func(a waitfor.Answer) bool { return a.Held && !a.Arrived.At(a.About.Seq) })
	v := Verdict{Stuck: true}
	var say []string
	blame := func(r *Rank) {
		v.Culprits = append(v.Culprits, r.Rank)
		if a := r.advice(); a != "" {
			v.Advice = append(v.Advice, a)
		}
	}
	for _, i := range late {
		say = append(say, waitfor.Late(as[i]))
		blame(at[as[i].Rank])
	}
	for _, s := range []State{Dead, Stopped, Silent} {
		var rs []int
		for i := range w.Ranks {
			if r := &w.Ranks[i]; r.State == s && !slices.Contains(v.Culprits, r.Rank) {
				rs = append(rs, r.Rank)
				blame(r)
			}
		}
		if len(rs) > 0 {
			say = append(say, fmt.Sprintf("%s: %s, but no rank is waiting for it yet", slots.Ranks(rs), s))
		}
	}
	switch {
	case len(say) > 0:
		v.Sentence = strings.Join(say, "; ")
	case len(ring) > 0:
		var rs []waitfor.Answer
		for _, i := range ring {
			rs = append(rs, as[i])
			v.Culprits = append(v.Culprits, as[i].Rank)
		}
		slices.Sort(v.Culprits)
		v.Sentence = waitfor.Deadlock(rs)
		v.Advice = []string{"these ranks call their groups in different orders; use the same order on every rank"}
	case held >= 0:
		v.Culprits = []int{as[held].Rank}
		v.Sentence = fmt.Sprintf("rank %d waits in a Boundary, while others wait for it in %v", as[held].Rank, as[held].About)
		v.Advice = []string{"call Boundary at the same points on all ranks; a replacement must skip warm-up steps"}
	case who >= 0:
		v.Sentence = fmt.Sprintf("rank %d waits in %s for %s, but every rank has arrived or is in a Boundary: the data is in transit, or a link is broken", who, longest.What, slots.Ranks(longest.For))
	case w.isEmpty():
		v.Sentence = "no rank of this world is left"
	default:
		v.Stuck, v.Sentence = false, fmt.Sprintf("no rank is stuck: none has waited for %v or longer", after)
		v.Stragglers = stragglers(members)
	}
	v.Slowdowns = Slowdowns(members) // also if it is stuck: a slow step may last that long
	w.Verdict = v
	w.judgeLost()
	w.judgeOutage(members)
}

// judgeOutage puts missing experts at the front of the verdict. The ranks may be healthy, but they cannot serve.
func (w *World) judgeOutage(members []*Rank) {
	missing := 0
	for _, r := range members {
		if r.State == Running {
			missing = max(missing, r.MissingExperts)
		}
	}
	if missing == 0 {
		return
	}
	says := fmt.Sprintf("%d experts, counted over all layers, have no live replica", missing)
	if missing == 1 {
		says = "1 expert has no live replica"
	}
	if w.Stuck {
		says += "; " + w.Sentence
	}
	w.Stuck, w.Sentence = true, says
	w.Advice = append(w.Advice, "if the number of missing experts does not fall, see the ranks' logs for failed loads or a lack of slots")
}

// judgeLost adds the lost ranks to the verdict. The others continue without them, but the world is incomplete.
func (w *World) judgeLost() {
	var lost, gone []int // gone are the lost ranks for which no replacement is waiting
	for i := range w.Ranks {
		r := &w.Ranks[i]
		if !r.Lost || slices.Contains(lost, r.Rank) {
			continue
		}
		lost = append(lost, r.Rank)
		if j := slices.IndexFunc(w.Ranks, func(x Rank) bool { return x.Rank == r.Rank && x.isJoining() }); j >= 0 {
			w.Advice = append(w.Advice, fmt.Sprintf("rank %d, pid %d, is waiting to join: if that takes long, check that all members call Boundary", r.Rank, w.Ranks[j].PID))
		} else {
			gone = append(gone, r.Rank)
		}
	}
	if len(lost) == 0 || len(w.Active) == 0 {
		return
	}
	says, others := slots.Ranks(lost)+" are lost", ": the other ranks continue without them"
	if len(lost) == 1 {
		says, others = slots.Ranks(lost)+" is lost", ": the other ranks continue without it"
	}
	if !w.isEmpty() {
		says += others
	}
	if w.Stuck {
		says = w.Sentence + "; " + says
	}
	w.Stuck, w.Sentence, w.Culprits = true, says, append(w.Culprits, lost...)
	if len(gone) > 0 && !w.isEmpty() {
		w.Advice = append(w.Advice, fmt.Sprintf("restart %s; `serry run --max-restarts` does so automatically", slots.Ranks(gone)))
	}
}

// isEmpty reports whether every rank is out of the world.
func (w *World) isEmpty() bool {
	return !slices.ContainsFunc(w.Ranks, func(r Rank) bool { return r.State != Out })
}

// isJoining reports whether the process is waiting to be admitted.
func (r *Rank) isJoining() bool { return r.State == Out && r.PID != 0 && r.Epoch == 0 }

// answer returns what the rank would reply if the membership protocol asked it about an operation that waits for it.
func (r *Rank) answer(o waitfor.Op) waitfor.Answer {
	a := waitfor.Answer{Rank: r.Rank, About: o, Mute: r.State != Running, Dead: r.State == Dead, Held: r.Boundary != 0}
	for _, g := range r.Groups {
		if uint64(g.ID) == o.Group {
			a.Arrived = waitfor.Reached{Op: g.Entered, Owes: g.Owes}
		}
		for _, x := range g.Waits {
			if a.Waits.Group == 0 || uint64(g.ID) == o.Group && a.Waits.Group != o.Group {
				a.Waits, a.Missing = waitfor.Op{Group: uint64(g.ID), Seq: x.Seq}, slots.Of(x.For...)
			}
		}
	}
	return a
}

// advice says what the operator can do about a rank that others wait for.
func (r *Rank) advice() string {
	at := fmt.Sprintf("pid %d", r.PID)
	if r.Host != "" {
		at += " on " + r.Host
	}
	switch r.State {
	case Stopped:
		return fmt.Sprintf("rank %d, %s, was stopped by a signal or a debugger: `kill -CONT %d` resumes it", r.Rank, at, r.PID)
	case Running:
		return fmt.Sprintf("rank %d, %s, is running application code; to see where, use `py-spy dump --pid %d` (Python), a debugger, or `kill -QUIT %[3]d` (Go; ends the process)", r.Rank, at, r.PID)
	case Silent:
		return fmt.Sprintf("rank %d at %s: %s", r.Rank, r.Address, r.Why)
	}
	return ""
}
