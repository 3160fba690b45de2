// Package status is a picture of a world at one moment: which ranks there are, what each does and for whom it waits, and
// what follows from that: who is stuck, and by whom. It is pure; package probe takes the picture.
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

// World is the picture. Its JSON is what `serry status --json` prints.
type World struct {
	ID       string `json:"world"`
	Epoch    uint64 `json:"epoch"`    // of the newest view that any rank shows
	Active   []int  `json:"active"`   // its ranks
	Size     int    `json:"size"`     // ranks so far
	Capacity int    `json:"capacity"` // that can ever be
	Change   string `json:"last_change,omitempty"`
	Ranks    []Rank `json:"ranks"` // by rank; also those that have no process in the view, and processes that it has dropped
	Verdict  `json:"verdict"`
}

// State is that of a process.
type State string

// The states.
const (
	Running State = "running"
	Stopped State = "stopped" // by a signal or a debugger
	Dead    State = "dead"
	Silent  State = "silent" // it does not answer, and nobody else speaks for it
	Out     State = "out"    // it was dropped from the view, or has left
)

// Rank is one process.
type Rank struct {
	Rank        int     `json:"rank"`
	Incarnation uint32  `json:"incarnation"`
	PID         int     `json:"pid,omitempty"`
	Host        string  `json:"host,omitempty"`
	Address     string  `json:"address,omitempty"` // where it listens, as logs have it
	State       State   `json:"state"`
	Lost        bool    `json:"lost,omitempty"` // it is out without having left, and no process has its place
	Why         string  `json:"why,omitempty"`  // it is out, or silent
	Epoch       uint64  `json:"epoch,omitempty"`
	Groups      []Group `json:"groups,omitempty"`
	Boundary    uint64  `json:"held_in_boundary,omitempty"` // it stands there until a newcomer is in

	Quorum *QuorumWait `json:"quorum_wait,omitempty"` // nil: it has a quorum

	Links map[string][]int `json:"links,omitempty"` // the other ranks, by the transport of large data: shm, tcp or rdma

	// The typical share of the recent time, from 0 to 1, in which it has waited: in all, and for each other rank.
	WaitShare    float64         `json:"wait_share,omitempty"`
	WaitShareFor map[int]float64 `json:"wait_share_for,omitempty"`
}

// Group is what a rank does in one group.
type Group struct {
	ID        ID     `json:"group"`
	Epoch     uint64 `json:"epoch"` // of its last change
	Failed    bool   `json:"failed,omitempty"`
	Active    []int  `json:"active"`
	Entered   uint64 `json:"entered"`              // the last operation at which the rank has arrived
	Completed uint64 `json:"completed"`            // and from which it has returned
	Owes      uint64 `json:"uncombined,omitempty"` // the first that it has dispatched and not combined
	Operation string `json:"operation,omitempty"`
	Bytes     uint64 `json:"bytes"` // that it gives in it
	Waits     []Wait `json:"waits,omitempty"`
}

// ID is that of a group, in hexadecimal; 1 is the world.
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
	For     []int   `json:"for,omitempty"` // ranks
	Seconds float64 `json:"seconds"`
}

// Verdict says who is stuck, and by whom.
type Verdict struct {
	Stuck    bool     `json:"stuck"`              // somebody waits for long, or a rank is lost
	Culprits []int    `json:"culprits,omitempty"` // ranks for whom the others wait, or that are lost; of a deadlock all of them
	Sentence string   `json:"sentence"`
	Advice   []string `json:"advice,omitempty"` // what a person can do

	NoQuorum   []int       `json:"waiting_for_quorum,omitempty"` // the ranks that do
	Stragglers []Straggler `json:"stragglers,omitempty"`         // they do not make the world stuck
}

// Judge finds the culprit. Who waits for less than after is not stuck, unless for one who cannot come.
func (w *World) Judge(after time.Duration) {
	var members []*Rank
	at := map[int]*Rank{} // the same, by rank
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
	case who >= 0:
		v.Sentence = fmt.Sprintf("rank %d waits in %s for %s, but every rank has arrived or is in a Boundary: the data is in transit, or a link is broken", who, longest.What, slots.Ranks(longest.For))
	case !slices.ContainsFunc(w.Ranks, func(r Rank) bool { return r.State != Out }):
		v.Sentence = "no rank of this world is left"
	default:
		v.Stuck, v.Sentence = false, fmt.Sprintf("no rank is stuck: none has waited for %v or longer", after)
		v.Stragglers = stragglers(members)
	}
	w.Verdict = v
	w.judgeLost()
}

// judgeLost adds those who are lost: the others go on without them, and with less than there should be.
func (w *World) judgeLost() {
	var lost, gone []int // gone: nobody asks to have its place
	for i := range w.Ranks {
		r := &w.Ranks[i]
		if !r.Lost || slices.Contains(lost, r.Rank) {
			continue
		}
		lost = append(lost, r.Rank)
		if j := slices.IndexFunc(w.Ranks, func(x Rank) bool { return x.Rank == r.Rank && x.asks() }); j >= 0 {
			w.Advice = append(w.Advice, fmt.Sprintf("rank %d, pid %d, is waiting to join: if that takes long, check that all members call Boundary", r.Rank, w.Ranks[j].PID))
		} else {
			gone = append(gone, r.Rank)
		}
	}
	if len(lost) == 0 || len(w.Active) == 0 {
		return
	}
	says := slots.Ranks(lost) + " are lost: the other ranks continue without them"
	if len(lost) == 1 {
		says = slots.Ranks(lost) + " is lost: the other ranks continue without it"
	}
	if w.Stuck {
		says = w.Sentence + "; " + says
	}
	w.Stuck, w.Sentence, w.Culprits = true, says, append(w.Culprits, lost...)
	if len(gone) > 0 {
		w.Advice = append(w.Advice, fmt.Sprintf("restart %s; `serry run --max-restarts` does so automatically", slots.Ranks(gone)))
	}
}

// asks says that a process is not a member yet, and wants to be.
func (r *Rank) asks() bool { return r.State == Out && r.PID != 0 && r.Epoch == 0 }

// answer is what the rank would say if it were asked about an operation that it is missed in.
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

// advice is what a person can do about a rank for whom others wait.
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
